//! Three control planes share the address of their endpoint, through full disks, power cuts, a lost quorum and a split
//! segment.

mod full_disks;
mod pool;

use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use qemu::drivers::namespace::{node_namespace, segment};
use qemu::{Node, Size, up};
use serde_json::{Value, json};

use crate::context::Context;
use crate::scenarios::config::apply::{contains, refused};

const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 5, 0, 100);
const LIMIT: Duration = Duration::from_secs(60);
/// A move takes about a second. The rest is for an election in the store, and for a busy host.
const MOVED_WITHIN: Duration = Duration::from_secs(10);

/// A node port that leads to a listener on the bridge, so that it needs no pod.
const NODE_PORT: &str = "
apiVersion: v1
kind: Service
metadata: {name: back}
spec: {type: NodePort, ports: [{port: 80, nodePort: 30080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: back, labels: {kubernetes.io/service-name: back}}
addressType: IPv4
ports: [{port: 7080}]
endpoints: [{addresses: [10.5.0.1]}]
";

/// Runs on a separate cluster.
pub fn run(context: &Context) -> Result<()> {
    context.on_cluster("e2evip", Size { control_planes: 3, workers: 0 }, |context| {
        let _disks = full_disks::mount(context)?;
        let steps = [
            start,
            own_addresses,
            pool::spares_the_machines,
            full_disks::in_turn,
            power_cuts,
            split_segment,
            stopped_api_server,
            shutdown,
            removal,
        ];
        steps.iter().try_for_each(|step| step(context)).inspect_err(|_| print_moves(context))
    })
}

fn print_moves(context: &Context) {
    for node in powered(context) {
        let events = context.cortenctl_on(node, &["events"]).unwrap_or_default();
        events.lines().filter(|line| line.contains("virtual IP")).for_each(|line| println!("{}: {line}", node.name));
    }
}

fn start(context: &Context) -> Result<()> {
    for node in &context.cluster.nodes {
        let file = context.cluster.machine_config(node);
        let mut config: Value = serde_json::from_slice(&fs::read(&file)?)?;
        config["cluster"]["endpoint"] = json!(format!("https://{ADDRESS}:6443"));
        config["cluster"]["virtualIP"] = json!({"address": ADDRESS});
        // As if by mistake, the pool covers the router, the machines and their shared address.
        config["cluster"]["loadBalancerPools"] = json!([{"name": "lan", "addresses": ["10.5.0.1-10.5.0.219"]}]);
        config["cluster"]["proxy"]["config"]["nodePortAddresses"] = json!(["10.5.0.0/24"]);
        fs::write(&file, serde_json::to_vec_pretty(&config)?)?;
    }
    up::boot(&context.cluster, &context.artifacts, Instant::now())?;
    let holder = settled(context)?;
    for node in &context.cluster.nodes {
        let who = if node.name == holder.name { "this machine".to_owned() } else { holder.address.to_string() };
        context.within(LIMIT, "the holder in health", || {
            contains(&context.health_check(node, "virtual-ip"), &format!("{ADDRESS} is held by {who}"))
        })?;
    }
    let addresses = context.kubectl("get nodes,endpointslices -o wide")?;
    ensure!(!addresses.contains(&ADDRESS.to_string()), "a Node or the API's Service has the address:\n{addresses}");
    println!("  two machines joined through the address, which {} holds", holder.name);
    context.within(LIMIT, "a Service", || context.apply(NODE_PORT).map(drop))?;
    node_port(context)
}

/// An administrator on the segment, whose only endpoint is the virtual IP, sees and names the machines themselves.
fn own_addresses(context: &Context) -> Result<()> {
    let mut file: Value = serde_json::from_slice(&fs::read(context.cluster.machine_credentials())?)?;
    let patch = json!({"endpoints": [ADDRESS], "nodes": null, "serverNames": null});
    file = apimachinery::patch::merge(file, &json!({"contexts": {&context.cluster.name: patch}}))?;
    let path = context.cluster.folder.join("on-segment.yaml");
    qemu::cluster::write_secret(&path, file.to_string().as_bytes())?;
    let cortenctl = |words: &str| -> Result<String> {
        let mut command = std::process::Command::new(context.artifacts.cortenctl());
        command.arg("--config").arg(&path).args(words.split(' '));
        linux::netns::run_in(&segment(&context.cluster), || qemu::kubectl::output(&mut command))?
    };
    for words in ["version", "store status", &format!("-n {ADDRESS} version")] {
        let table = cortenctl(words)?;
        ensure!(!table.contains(&ADDRESS.to_string()), "{words} shows the virtual IP:\n{table}");
    }
    for node in &context.cluster.nodes {
        contains(&cortenctl(&format!("-n {} version", node.name))?, &format!("\n{} ", node.address))?;
    }
    refused(cortenctl(&format!("-n {ADDRESS} reset")), "is the virtual IP")
}

fn node_port(context: &Context) -> Result<()> {
    let connect = || {
        let _endpoint = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 7080))?;
        TcpStream::connect_timeout(&(ADDRESS, 30080).into(), Duration::from_secs(1)).map(drop)
    };
    let from_outside = || Ok(linux::netns::run_in(&segment(&context.cluster), connect)??);
    context.within(LIMIT, "a node port at the address", from_outside).map(drop)
}

fn power_cuts(context: &Context) -> Result<()> {
    let first = holder(context)?;
    let cut = Instant::now();
    context.driver().power_off(&context.cluster, first)?;
    context.within(MOVED_WITHIN, "a ready API server at the address", || ask(context, "/readyz"))?;
    println!("  the API is ready again {:.1} s after the holder's power was cut", cut.elapsed().as_secs_f64());
    let second = moved_from(context, first, "/readyz")?;
    node_port(context)?;
    context.driver().power_off(&context.cluster, second)?;
    let survivor = moved_from(context, second, "/version")?;
    context.within(LIMIT, "the loss of the quorum", || match ask(context, "/readyz") {
        Ok(()) => bail!("the API server is still ready"),
        Err(error) => contains(&format!("{error:#}"), "etcd failed"),
    })?;
    ensure!(holder(context)?.name == survivor.name, "the survivor has given up the address");
    println!("  {} holds it without a quorum", survivor.name);
    for node in [first, second] {
        context.driver().power_on(&context.cluster, node, &context.artifacts)?;
    }
    println!("  {} alone holds it after the others are back", settled(context)?.name);
    Ok(())
}

fn split_segment(context: &Context) -> Result<()> {
    let isolated = holder(context)?;
    plug(context, isolated, false)?;
    context.within(MOVED_WITHIN, "a holder on each side", || {
        ensure!(holders(context)?.len() == 2, "held by {:?}", names(&holders(context)?));
        ask(context, "/readyz")
    })?;
    plug(context, isolated, true)?;
    let took = context.within(MOVED_WITHIN, "a single holder", || holder(context).map(drop))?;
    println!("  one holder is left {:.1} s after a split segment has healed", took.as_secs_f64());
    settled(context).map(drop)
}

fn stopped_api_server(context: &Context) -> Result<()> {
    let old = holder(context)?;
    context.cortenctl_on(old, &["services", "stop", "kube-apiserver"])?;
    let new = moved_from(context, old, "/readyz")?;
    context.cortenctl_on(old, &["services", "start", "kube-apiserver"])?;
    ensure!(settled(context)?.name == new.name, "the address has moved between equals");
    println!("  it leaves a machine whose API server stops, and does not return");
    Ok(())
}

fn shutdown(context: &Context) -> Result<()> {
    let old = holder(context)?;
    let asked = Instant::now();
    context.cortenctl_on(old, &["shutdown"])?;
    moved_from(context, old, "/version")?;
    println!("  it is handed over {:.1} s after a shutdown was requested", asked.elapsed().as_secs_f64());
    context.driver().power_off(&context.cluster, old)
}

fn removal(context: &Context) -> Result<()> {
    for node in powered(context) {
        context.cortenctl_on(node, &["patch", "--patch", "cluster: {virtualIP: null}"])?;
    }
    context.within(MOVED_WITHIN, "the end of the address", || {
        ensure!(holders(context)?.is_empty(), "held by {:?}", names(&holders(context)?));
        Ok(())
    })?;
    println!("  it goes when it is removed from the configuration");
    Ok(())
}

/// Waits until all three are voters with a ready API server, and one answers at the address.
fn settled(context: &Context) -> Result<&Node> {
    context.within(LIMIT, "three ready members and one holder", || {
        let members: Vec<Value> =
            serde_json::from_str(&context.cortenctl_on(context.node(), &["store", "members", "-o", "json"])?)?;
        ensure!(members.iter().filter(|member| member["votes"] == "yes").count() == 3, "members: {members:?}");
        powered(context).try_for_each(|node| ask_at(context, node.address, "/readyz"))?;
        holder(context).and_then(|_| ask(context, "/readyz"))
    })?;
    holder(context)
}

/// Waits until another machine alone holds the address and answers a request for `path`.
fn moved_from<'a>(context: &'a Context, old: &Node, path: &str) -> Result<&'a Node> {
    context.within(MOVED_WITHIN, "another holder", || {
        ensure!(holder(context)?.name != old.name, "{} still holds the address", old.name);
        ask(context, path)
    })?;
    holder(context)
}

fn ask(context: &Context, path: &str) -> Result<()> {
    ask_at(context, ADDRESS, path)
}

/// Calls the API server as another computer on the segment, which verifies the certificate and has an ARP cache.
fn ask_at(context: &Context, address: Ipv4Addr, path: &str) -> Result<()> {
    // Without a quorum, /readyz takes two seconds to fail.
    let words = format!("--server=https://{address}:6443 --request-timeout=3s get --raw {path}");
    linux::netns::run_in(&segment(&context.cluster), || context.kubectl(&words))?.map(drop)
}

fn powered(context: &Context) -> impl Iterator<Item = &Node> {
    context.cluster.nodes.iter().filter(|node| context.driver().is_on(&context.cluster, node))
}

fn holder(context: &Context) -> Result<&Node> {
    match holders(context)?[..] {
        [one] => Ok(one),
        ref others => bail!("the address is held by {:?}", names(others)),
    }
}

/// Asks the machines' kernels, not machined.
fn holders(context: &Context) -> Result<Vec<&Node>> {
    let mut holders = Vec::new();
    for node in powered(context) {
        let has_it = || -> Result<bool> {
            Ok(nix::ifaddrs::getifaddrs()?
                .any(|link| link.address.and_then(|a| Some(a.as_sockaddr_in()?.ip())) == Some(ADDRESS)))
        };
        if linux::netns::run_in(&node_namespace(&context.cluster, node), has_it)?? {
            holders.push(node);
        }
    }
    Ok(holders)
}

fn names<'a>(nodes: &[&'a Node]) -> Vec<&'a str> {
    nodes.iter().map(|node| node.name.as_str()).collect()
}

/// Adds the node's port to the bridge, or takes it out. The node keeps its carrier.
fn plug(context: &Context, node: &Node, is_connected: bool) -> Result<()> {
    linux::netns::run_in(&segment(&context.cluster), || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let handle = netlink::Handle::new()?;
            let bridge = handle.link_by_name("br0").await?.context("the segment has no bridge")?;
            let port = handle.link_by_name(&format!("port{}", node.address.octets()[3])).await?.context("no port")?;
            Ok(handle.set_master(port.index, is_connected.then_some(bridge.index)).await?)
        })
    })?
}
