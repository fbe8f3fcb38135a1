//! Three dual-stack nodes, the last of them behind a router that drops the addresses of pods. The first node gives its
//! pods a larger MTU than its tunnel has, so they depend on path MTU discovery.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use netlink::nftables::{Batch, Connection, Contents, Family};
use qemu::drivers::namespace;
use qemu::{Cluster, Families, Node, down, setup, up};
use serde_json::json;

use super::pods::{self, DIRECT, HOST_PORT, NODE_PORT, PORT, Pods, VXLAN, target};
use super::{forgery, plugin, topology};
use crate::context::Context;

const CLUSTER: &str = "e2esegments";
const TIMEOUT: Duration = Duration::from_secs(10);
/// The time within which all nodes follow a change of the Nodes.
const ROUTE_CHANGE: Duration = Duration::from_secs(1);

pub fn run(context: &Context) -> Result<()> {
    down::down(CLUSTER)?;
    let mut cluster = Cluster::create(CLUSTER, context.cluster.driver, 3)?;
    cluster.nodes[2].address = namespace::behind_router(cluster.nodes[2].address);
    cluster.save()?;
    setup::write_configs(&cluster, &context.artifacts.cortenctl())?;
    Context { cluster, artifacts: context.artifacts.clone() }.run_and_remove(|trio| {
        trio.use_families(Families::Dual)?;
        pods::configure(trio, trio.node(), json!({"mtu": 1500}))?;
        let start = Instant::now();
        up::boot(&trio.cluster, &trio.artifacts, start)?;
        explain(trio, steps(trio, start))
    })
}

/// Prints what the nodes have to say about a failure.
pub(super) fn explain(context: &Context, outcome: Result<()>) -> Result<()> {
    if outcome.is_err() {
        let text = |said: Result<String>| said.unwrap_or_else(|error| format!("{error:#}"));
        for node in &context.cluster.nodes {
            let log = context.cortenctl_on(node, &["logs", "pod-network", "--tail", "20"]);
            println!("--- pod-network of {}\n{}", node.name, text(log));
        }
        println!("{}", text(context.kubectl("get events --field-selector type=Warning")));
    }
    outcome
}

fn steps(trio: &Context, start: Instant) -> Result<()> {
    let pods = Pods::start(trio, &[DIRECT, VXLAN])?;
    if !pods.has_sctp {
        crate::runner::leave_to_qemu("SCTP", "tunnels");
    }
    for (name, step) in [
        ("every pair of pods", pairs as fn(&Pods) -> Result<()>),
        ("Services and host ports", services),
        ("a load balancer", load_balancer),
        ("traffic distribution", topology::run),
        ("deleted tables", deleted_tables),
        ("an unused address", unused_address),
        ("forged VXLAN", forgery::run),
        ("bandwidth", bandwidth),
        ("the plugin's commands", plugin::run),
        ("a node that comes and goes", route_change),
        ("another encapsulation", encapsulation),
        ("the link's MTU", link_mtu),
    ] {
        up::progress(start, name);
        step(&pods).context(name)?;
    }
    Ok(())
}

fn pairs(pods: &Pods) -> Result<()> {
    ensure!(pods.all.iter().all(|pod| pod.addresses.len() == 2), "a pod lacks a family");
    for (pod, interface, mtu) in [("pod-1", "eth0", 1500), ("pod-3", "eth0", 1450), ("host-1", VXLAN, 1450)] {
        pods.has_mtu(pod, interface, mtu)?;
    }
    pods.all_reach_all(1450)?;
    for address in &pods.all[2].addresses {
        let size = pods::payload(1500, *address);
        let far = target("udp", *address, PORT);
        let first = pods.run("pod-1", &format!("probe --timeout 10000 --size {size} {far}"))?;
        ensure!(first.contains("Message too long"), "the pod did not learn the MTU of the tunnel: {first}");
        pods.expect("pod-1", size, &[(far, "pod-3".to_owned())])?;
    }
    Ok(())
}

/// Reaches the pod behind the router in every way that translates addresses, also from outside.
fn services(pods: &Pods) -> Result<()> {
    pods.reach_through_services(3)?;
    let trio = pods.context;
    let [near, _, far] = [0, 1, 2].map(|index| Families::Dual.addresses(trio.cluster.nodes[index].address));
    let mut doors: Vec<SocketAddr> = near.iter().map(|ip| SocketAddr::new(*ip, NODE_PORT)).collect();
    doors.extend(far.iter().map(|ip| SocketAddr::new(*ip, HOST_PORT)));
    doors.iter().try_for_each(|door| {
        trio.eventually(&format!("an answer from {door} to a client outside"), || ask_from_outside(trio, *door))
            .map(drop)
    })
}

/// The pool is on the first segment, so a node there takes the client to the pod behind the router.
fn load_balancer(pods: &Pods) -> Result<()> {
    let trio = pods.context;
    let spec = json!({"type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "selector": {"app": "pod-3"},
                      "ports": [{"port": PORT}]});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "outside"}, "spec": spec});
    trio.apply(&service.to_string())?;
    trio.eventually("an answer from the load balancer in both families", || {
        let addresses = trio.kubectl("get service outside -o jsonpath={.status.loadBalancer.ingress[*].ip}")?;
        ensure!(addresses.split_whitespace().count() == 2, "its addresses are {addresses:?}");
        for address in addresses.split_whitespace() {
            ask_from_outside(trio, SocketAddr::new(address.parse()?, PORT)).with_context(|| address.to_owned())?;
        }
        Ok(())
    })?;
    trio.kubectl("delete service outside --timeout=60s").map(drop)
}

/// Each table comes back when it alone is deleted, those of the CNI plugin too.
fn deleted_tables(pods: &Pods) -> Result<()> {
    const OWN: &str = "corten-pod-network";
    const HOST_PORTS: &str = "corten-host-ports";
    let trio = pods.context;
    let far = &pods.context.cluster.nodes[2];
    let tables = [(Family::Ip, HOST_PORTS), (Family::Ip6, HOST_PORTS), (Family::Ip6, OWN)];
    for (family, table) in tables {
        let mut batch = Batch::new(family, table);
        batch.delete_table();
        in_node(trio, far, async || Ok(Connection::new()?.commit(batch).await?))?;
        trio.within(TIMEOUT, &format!("the table {table} for {family:?}"), || {
            let contents = in_node(trio, far, async || Ok(Connection::new()?.contents(family, table).await?))?;
            ensure!(contents != Contents::default(), "it is missing");
            Ok(())
        })?;
    }
    services(pods)
}

/// The node of a pod that is gone says so at once.
fn unused_address(pods: &Pods) -> Result<()> {
    let IpAddr::V4(used) = pods.all[1].addresses[0] else { bail!("the first address is not of IPv4") };
    let unused = target("tcp", Ipv4Addr::from_bits(used.to_bits() + 100).into(), PORT);
    let answer = pods.run("pod-1", &format!("probe --timeout 10000 {unused}"))?;
    ensure!(answer.contains("refused"), "{answer}");
    Ok(())
}

fn ask_from_outside(trio: &Context, door: SocketAddr) -> Result<()> {
    linux::netns::run_in(&namespace::segment(&trio.cluster), || ask(door, 100_000, "pod-3"))?
}

/// Sends a probe of this size from the calling thread's network, and expects the answer of `pod`.
pub fn ask(door: SocketAddr, bytes: u32, pod: &str) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&door, TIMEOUT)?;
    let mut answer = String::new();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&bytes.to_be_bytes())?;
    stream.write_all(&vec![0; bytes as usize])?;
    stream.read_to_string(&mut answer)?;
    ensure!(answer.starts_with(&format!("{pod} ")), "{answer:?}");
    Ok(())
}

/// A megabyte takes two seconds to and from a pod of four megabits, less its burst. Load can only make it longer.
pub(super) fn bandwidth(pods: &Pods) -> Result<()> {
    let context = pods.context;
    let other = &pods.all[0];
    let mut slow = pods::manifest("slow", context.node(), &["listen".to_owned(), format!("tcp:{PORT}")]);
    slow["metadata"]["annotations"] =
        json!({"kubernetes.io/ingress-bandwidth": "4M", "kubernetes.io/egress-bandwidth": "4M"});
    let slow = pods::start(context, &[slow])?.remove(0);
    for (from, to) in [(other, &slow), (&slow, other)] {
        let start = Instant::now();
        pods.expect(&from.name, 1_000_000, &[(target("tcp", to.addresses[0], PORT), to.name.clone())])?;
        let took = start.elapsed();
        println!("  a megabyte from {} to {} took {took:.1?}", from.name, to.name);
        ensure!(took > Duration::from_millis(1800), "that is too fast");
    }
    context.kubectl("delete pod slow --grace-period=1 --timeout=120s")?;
    let removed = context.eventually("the removal of the pod's queue", || {
        let links = pods.run("host-1", "cat /proc/net/dev")?;
        let is_queue =
            |line: &str| line.split_once(':').is_some_and(|(name, _)| name.starts_with("ifb") && name.len() > 8);
        ensure!(!links.lines().any(is_queue), "{links}");
        Ok(())
    });
    removed.map(drop)
}

/// A Node that no kernel can route to does not hold up one that is added with it.
fn route_change(pods: &Pods) -> Result<()> {
    let trio = pods.context;
    let node = |name: &str, subnet: &str, address: &str| {
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "spec": {"podCIDR": subnet},
               "status": {"addresses": [{"type": "InternalIP", "address": address}]}})
    };
    let mut new = node("new", "10.244.201.0/24", "198.51.100.8");
    let announcement = json!({"encapsulation": "auto", "segments": [], "publicKey": format!("{}=", "A".repeat(43))});
    new["metadata"]["annotations"] = json!({node_services::POD_NETWORK_ANNOTATION: announcement.to_string()});
    let list =
        json!({"apiVersion": "v1", "kind": "List", "items": [node("bad", "10.244.200.0/24", "198.51.100.7"), new]});
    let everywhere = |expected: Option<&str>| {
        trio.eventually(&format!("a route through {expected:?}"), || {
            trio.cluster.nodes.iter().try_for_each(|node| {
                let table = in_node(trio, node, async || Ok(std::fs::read_to_string("/proc/thread-self/net/route")?))?;
                ensure!(pods::interface(&table, Ipv4Addr::new(10, 244, 201, 0)) == expected, "{}: {table}", node.name);
                Ok(())
            })
        })
    };
    // Load on the host can only make it longer, so the best of three counts.
    let mut came = Duration::MAX;
    let mut went = Duration::MAX;
    for _ in 0..3 {
        trio.apply(&list.to_string())?;
        came = came.min(everywhere(Some(VXLAN))?);
        trio.kubectl("delete node bad new --wait=false")?;
        went = went.min(everywhere(None)?);
    }
    println!("  all nodes had a new route {came:.0?} after kubectl, and lost it after {went:.0?}");
    ensure!(came.max(went) < ROUTE_CHANGE, "that is too slow");
    Ok(())
}

/// One node's wish changes the path at both ends, and back. An administrator's route into the pod range stays.
fn encapsulation(pods: &Pods) -> Result<()> {
    let second = &pods.context.cluster.nodes[1];
    let from = &pods.all[0];
    let to = &pods.all[1];
    let targets = to.addresses.iter().zip(&from.addresses);
    let targets: Vec<_> = targets.map(|(ip, own)| (target("tcp", *ip, PORT), format!("pod-2 {own}\n"))).collect();
    let router = IpAddr::from(pods.context.node().address);
    let fixed = netlink::Route::new("10.244.250.0/24".parse()?, Some(router), None);
    in_node(pods.context, second, async || Ok(netlink::Handle::new()?.replace_route(&fixed).await?))?;
    for (encapsulation, interface) in [("vxlan", VXLAN), ("none", DIRECT)] {
        pods::switch(pods.context, second, encapsulation)?;
        pods.wait_for_paths(2, &[interface, VXLAN])?;
        pods.expect(&from.name, 100_000, &targets)?;
    }
    let routes = in_node(pods.context, second, async || Ok(netlink::Handle::new()?.routes().await?))?;
    ensure!(routes.iter().any(|route| route.destination == fixed.destination), "the static route is gone: {routes:?}");
    pods::rotate_key(pods.context, second)
}

fn link_mtu(pods: &Pods) -> Result<()> {
    let trio = pods.context;
    in_node(trio, &trio.cluster.nodes[2], async || {
        let handle = netlink::Handle::new()?;
        Ok(handle.set_mtu(handle.link_by_name(DIRECT).await?.context(DIRECT)?.index, 1400).await?)
    })?;
    trio.eventually("a tunnel that follows its link", || pods.has_mtu("host-3", VXLAN, 1350)).map(drop)
}

fn in_node<T: Send>(trio: &Context, node: &Node, task: impl AsyncFnOnce() -> Result<T> + Send) -> Result<T> {
    let run = || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(task());
    linux::netns::run_in(&namespace::node_namespace(&trio.cluster, node), run)?
}
