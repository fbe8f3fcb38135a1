//! Restarts, failover and 5,000 addresses, with FRR's default timers. It prints times and memory without judging them;
//! `cargo benchmark bgp` runs it on the release build.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use qemu::Node;
use qemu::drivers::namespace::{ip, node_namespace, segment};
use serde_json::{Value, json};

use super::router::{Router, TIMEOUT};
use super::{CLUSTER, LOCAL, Step, is_healthy, on_cluster, patch, restart};
use crate::context::Context;

const NAME: &str = "e2ebgplong";
const ADDRESSES: usize = 5000;
const ROUNDS: usize = 5;

pub fn run(context: &Context) -> Result<()> {
    let restarts: Step = |router, nodes| (0..ROUNDS).try_for_each(|_| restart(router, nodes));
    on_cluster(context, NAME, 300, &[("restarts", restarts), ("a dead node", dead_node), ("memory", memory)])
}

/// Pulls the cable behind the bridge, so that only BFD can tell. Killed processes would close their connections.
fn dead_node(router: &Router<'_>, [first, worker]: [&Node; 2]) -> Result<()> {
    let [.., network, host] = worker.address.octets();
    let set_port = |state: &str| ip(&segment(&router.context.cluster), &format!("link set port{host} {state}"));
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        watches(router, worker)?;
        let start = Instant::now();
        set_port("nomaster")?;
        while LOCAL.iter().any(|address| router.has_route(address, &[first]).is_err()) {
            ensure!(start.elapsed() < TIMEOUT / 6, "the routes stay after {times:?}: {}", router.show("bfd peers")?);
        }
        times.push(start.elapsed());
        LOCAL.iter().cycle().take(20).try_for_each(|address| router.ask(address).map(drop))?;
        set_port(&format!("master br{network}"))?;
        router.expect(&LOCAL, &[first, worker])?;
        is_healthy(router, worker)?;
    }
    println!("  traffic left the node after {times:.0?} (target 1 s)");
    Ok(())
}

/// FRR replaces its BFD session when BGP comes up, and a session that is not up yet cannot fail.
fn watches(router: &Router<'_>, node: &Node) -> Result<Duration> {
    router.context.within(TIMEOUT, "the router's side of BFD", || {
        let peers: Vec<Value> = serde_json::from_str(&router.show("bfd peers json")?)?;
        let is_steady = |peer: &Value| peer["peer"] == json!(node.address) && peer["uptime"].as_u64() >= Some(3);
        ensure!(peers.iter().any(is_steady), "{peers:?}");
        Ok(())
    })
}

/// Each address has a Service of its own. Only the worker announces, so that bgpd has one path to each.
fn memory(router: &Router<'_>, [first, worker]: [&Node; 2]) -> Result<()> {
    let context = router.context;
    let (node, bridge) = (node_namespace(&context.cluster, worker), segment(&context.cluster));
    let measure = || anyhow::Ok((anonymous_kib(&node, "bgp-speaker")?, anonymous_kib(&bridge, "bgpd")?));
    patch(router, first, &json!({"machine": {"network": {"bgp": null}}}))?;
    router.expect(&CLUSTER, &[worker])?;
    println!("  anonymous KiB of bgp-speaker and bgpd with a few addresses: {:?}", measure()?);
    let spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]});
    let service =
        |n| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": format!("many-{n}")}, "spec": spec});
    // All at once would pass kubectl's deadline.
    for part in (0..ADDRESSES).map(service).collect::<Vec<Value>>().chunks(500) {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": part});
        context.kubectl_with_stdin(&["create", "--validate=false", "-f", "-"], &list.to_string())?;
    }
    context.eventually("all routes", || {
        let count = ip(&bridge, "route show root 198.18.0.0/16")?.lines().count();
        ensure!(count == ADDRESSES + 3, "the router has {count}");
        Ok(())
    })?;
    println!("  with {ADDRESSES} more: {:?}", measure()?);
    // Now they come all at once.
    restart(router, [first, worker])?;
    println!("  after that restart: {:?}", measure()?);
    Ok(())
}

/// Reads the anonymous memory of the process with this name in a network namespace.
fn anonymous_kib(namespace: &Path, name: &str) -> Result<u64> {
    let inode = fs::metadata(namespace)?.ino();
    let read = |process: fs::DirEntry| {
        fs::metadata(process.path().join("ns/net")).ok().filter(|found| found.ino() == inode)?;
        let status = fs::read_to_string(process.path().join("status")).ok()?;
        let fields = status.strip_prefix(&format!("Name:\t{name}\n"))?;
        fields.split_once("RssAnon:")?.1.split_whitespace().next()?.parse().ok()
    };
    fs::read_dir("/proc")?.flatten().find_map(read).with_context(|| format!("{name} does not run"))
}
