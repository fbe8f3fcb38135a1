//! Two control planes and a worker behind a router, with both families, and a firewall from their first boot. The
//! router is the client: over IPv6 it is their neighbour, and over IPv4 it poses as somebody far away.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use linux::netns::run_in;
use qemu::drivers::namespace::{behind_router, node_namespace, segment};
use qemu::kubectl::output;
use qemu::{Cluster, Families, Node, Size, down, setup, up};
use serde_json::{Value, json};

use super::pod_network::pods::{DIRECT, HOST_PORT, NODE_PORT, PORT, Pods, VXLAN};
use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};
use crate::support::plugin::init_process_of;

const CLUSTER: &str = "e2efirewall";
const TABLE: &str = "table inet corten-firewall";
const CLIENT: &str = "198.51.100.7";
const TIMEOUT: Duration = Duration::from_secs(90);
/// The kernel answers a SYN by itself. A late answer from an open port only costs another attempt.
const SILENCE: Duration = Duration::from_millis(100);
const KUBELET: u16 = 10250;
const UNUSED: u16 = 9;

pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let mut cluster = Cluster::create(CLUSTER, context.cluster.driver, Size { control_planes: 2, workers: 1 })?;
    cluster.nodes[2].address = behind_router(cluster.nodes[2].address);
    cluster.save()?;
    setup::write_configs(&cluster, &context.artifacts.cortenctl())?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|trio| {
        let start = Instant::now();
        for (name, step) in [
            ("machines join through their firewalls", boot as fn(&Context) -> Result<()>),
            ("the cluster's own traffic", inside),
            ("strangers", strangers),
            ("answers to a broadcast", discovery),
            ("a Node that comes and goes", membership),
            ("changes", changes),
            ("a change that locks the owner out", lockout),
            ("a cold boot", cold_boot),
            ("removal", removal),
        ] {
            up::progress(start, name);
            step(trio).context(name).inspect_err(|_| explain(trio))?;
        }
        Ok(())
    })
}

fn boot(trio: &Context) -> Result<()> {
    trio.use_families(Families::Dual)?;
    trio.patch_configs(&firewall("drop", &json!([{"ports": [6443], "from": [CLIENT]}])))?;
    up::power_on(&trio.cluster, &trio.artifacts, Instant::now())?;
    let chain =
        format!("type nat hook postrouting priority 100; fib saddr type local meta l4proto 6 snat to {CLIENT};");
    let table = format!("table ip client {{ chain far {{ {chain} }}; }}");
    run_in(&segment(&trio.cluster), || output(Command::new("nft").arg(&table)))??;
    up::wait_until_ready(&trio.cluster, &trio.artifacts, Instant::now())
}

fn inside(trio: &Context) -> Result<()> {
    trio.cortenctl(&["health", "--wait", "3m"])?;
    let pods = Pods::start(trio, &[DIRECT, VXLAN])?;
    pods.reach_through_services(3)?;
    trio.within(TIMEOUT, "cluster DNS", || pods.run("pod-3", "resolve far").map(drop)).map(drop)
}

fn strangers(trio: &Context) -> Result<()> {
    expect(trio, trio.node(), &[50000], &[2379, 2380, KUBELET, 10261, 10443, NODE_PORT, HOST_PORT, UNUSED])?;
    let [far, near] = addresses(trio.node());
    expect_at(trio, far, &[6443], &[])?;
    expect_at(trio, near, &[], &[6443])?;
    trio.kubectl(r#"patch service far -p {"spec":{"type":"LoadBalancer"}}"#)?;
    trio.kubectl("wait service/far --for=jsonpath={.status.loadBalancer.ingress[0].ip} --timeout=120s")?;
    let balancers = trio.kubectl("get service far -o jsonpath={.status.loadBalancer.ingress[*].ip}")?;
    balancers.split_whitespace().try_for_each(|address| expect_at(trio, address.parse()?, &[PORT], &[]))
}

/// The source port of an answer opens only a port that has asked.
fn discovery(trio: &Context) -> Result<()> {
    let node = worker(trio);
    let server = run_in(&segment(&trio.cluster), || UdpSocket::bind("0.0.0.0:7446"))??;
    let client = run_in(&node_namespace(&trio.cluster, node), || UdpSocket::bind((node.address, 7447)))??;
    client.set_broadcast(true)?;
    client.set_read_timeout(Some(SILENCE))?;
    let answer = || server.send_to(b"a", client.local_addr()?).and_then(|_| client.recv(&mut [0]));
    ensure!(answer().is_err(), "an answer without a question has arrived");
    let asked = trio.within(TIMEOUT, "an answer", || {
        client.send_to(b"q", (Ipv4Addr::BROADCAST, 7446))?;
        Ok(answer().map(drop)?)
    });
    asked.map(drop)
}

fn membership(trio: &Context) -> Result<()> {
    let status = json!({"addresses": [{"type": "InternalIP", "address": CLIENT}]});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "guest"}, "status": status});
    trio.create_raw("/api/v1/nodes", &node.to_string())?;
    expect_at(trio, worker(trio).address.into(), &[KUBELET], &[])?;
    trio.kubectl("delete node guest")?;
    expect(trio, worker(trio), &[], &[KUBELET])
}

fn changes(trio: &Context) -> Result<()> {
    let node = worker(trio);
    let open = firewall("drop", &json!([{"ports": [HOST_PORT, "30000-32767"], "from": [CLIENT, "fd00::/16"]}]));
    refused(patch(trio, &open, &["--mode", "no-reboot"]), "is tried before it is kept")?;
    patch(trio, &open, &[])?;
    expect(trio, node, &[NODE_PORT, HOST_PORT], &[UNUSED])?;
    patch(trio, &firewall("accept", &json!([{"ports": [NODE_PORT], "from": []}])), &["--mode", "try"])?;
    trio.cortenctl_on(node, &["apply-config", "--confirm"])?;
    expect(trio, node, &[UNUSED, HOST_PORT], &[NODE_PORT, KUBELET])?;
    nft(trio, node, &format!("delete {TABLE}"))?;
    expect(trio, node, &[], &[KUBELET])
}

fn lockout(trio: &Context) -> Result<()> {
    let node = worker(trio);
    let [far, near] = addresses(node);
    let closed = firewall("accept", &json!([{"ports": [50000], "from": ["203.0.113.0/24"]}]));
    refused(patch(trio, &closed, &[]), &format!("no rule for port 50000 allows {CLIENT}"))?;
    patch(trio, &closed, &["--force", "--mode", "try", "--timeout", "15s"])?;
    expect_at(trio, far, &[], &[50000])?;
    expect_at(trio, near, &[50000], &[])?;
    expect(trio, node, &[50000], &[NODE_PORT])
}

/// The store needs both members, and no machine can list the Nodes before it has them.
fn cold_boot(trio: &Context) -> Result<()> {
    let nodes = &trio.cluster.nodes;
    nodes.iter().try_for_each(|node| trio.driver().power_off(&trio.cluster, node))?;
    nodes.iter().try_for_each(|node| trio.driver().power_on(&trio.cluster, node, &trio.artifacts))?;
    let path = format!("/api/v1/nodes/{}/proxy/healthz", worker(trio).name);
    trio.eventually("the kubelet", || trio.kubectl(&format!("get --raw {path} --request-timeout=5s")).map(drop))?;
    expect(trio, worker(trio), &[UNUSED], &[KUBELET])
}

fn removal(trio: &Context) -> Result<()> {
    let node = worker(trio);
    trio.within(TIMEOUT, "health", || contains(&trio.cortenctl_on(node, &["health"])?, "the rules are in force"))?;
    patch(trio, &json!({"machine": {"network": {"firewall": null}}}), &["--mode", "no-reboot"])?;
    expect(trio, node, &[KUBELET], &[])?;
    let tables = nft(trio, node, "list tables")?;
    ensure!(!tables.contains(TABLE), "{tables}");
    patch(trio, &firewall("drop", &json!([])), &[])?;
    expect(trio, node, &[50000], &[KUBELET])
}

fn firewall(default: &str, rules: &Value) -> Value {
    json!({"machine": {"network": {"firewall": {"default": default, "rules": rules}}}})
}

fn worker(trio: &Context) -> &Node {
    &trio.cluster.nodes[2]
}

fn addresses(node: &Node) -> [IpAddr; 2] {
    [0, 1].map(|family| Families::Dual.addresses(node.address)[family])
}

fn patch(trio: &Context, patch: &Value, flags: &[&str]) -> Result<String> {
    trio.cortenctl_on(worker(trio), &[&["patch", "-p", patch.to_string().as_str()], flags].concat())
}

fn expect(trio: &Context, node: &Node, open: &[u16], closed: &[u16]) -> Result<()> {
    addresses(node).into_iter().try_for_each(|address| expect_at(trio, address, open, closed))
}

/// A refusal comes from behind the firewall, so its port counts as open.
fn expect_at(trio: &Context, address: IpAddr, open: &[u16], closed: &[u16]) -> Result<()> {
    for port in open.iter().chain(closed) {
        let target = SocketAddr::new(address, *port);
        trio.within(TIMEOUT, &format!("the verdict on {target}"), || {
            let connected = run_in(&segment(&trio.cluster), || TcpStream::connect_timeout(&target, SILENCE))?;
            match (connected.map_err(|error| error.kind()), open.contains(port)) {
                (Ok(_) | Err(ErrorKind::ConnectionRefused), true) | (Err(ErrorKind::TimedOut), false) => Ok(()),
                (found, _) => bail!("{found:?}"),
            }
        })?;
    }
    Ok(())
}

/// Runs the node's own nft.
fn nft(trio: &Context, node: &Node, command: &str) -> Result<String> {
    let init = init_process_of(trio, node)?;
    output(Command::new("nsenter").args(["--target", &init, "--net", "--root", "/usr/sbin/nft", command]))
}

fn explain(trio: &Context) {
    for node in &trio.cluster.nodes {
        let table = nft(trio, node, &format!("list {TABLE}"));
        println!("--- firewall of {}\n{}", node.name, table.unwrap_or_else(|error| format!("{error:#}")));
    }
}
