//! Policies are in force before a pod's first packet, in its init containers, at an address that another pod has just
//! had, and while pod-network is down. A pod that they do not concern starts even then.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use qemu::DriverName;
use qemu::drivers::namespace::node_namespace;
use serde_json::json;

use super::grid::{self, Grid, container, target};
use super::specification::addresses;
use crate::context::Context;

/// The worker's IPv4 range has room for one more pod, so all new pods get the same address.
pub fn run(grid: &mut Grid<'_>) -> Result<()> {
    let context = grid.context;
    let worker = &grid.context.cluster.nodes[1];
    let guarded = grid.address("x/b")?;
    let open = grid.address("y/a")?;
    let targets = [target("tcp", guarded, 80), target("tcp", open, 80), target("tcp", open, 81)];
    let is_new = json!({"matchExpressions": [{"key": "extra", "operator": "In", "values": ["trusted", "stranger"]}]});
    let trusted = json!({"podSelector": {"matchLabels": {"extra": "trusted"}}});
    // The cluster has no policy so far, and the pod follows these at once.
    grid.set_policies(&json!({"x": [
        {"podSelector": is_new, "policyTypes": ["Ingress", "Egress"], "egress": [{"ports": [{"port": 80}]}]},
        {"podSelector": {"matchLabels": {"pod": "b"}}, "ingress": [{"from": [trusted]}]},
    ]}))?;
    create(context, "trusted", &targets)?;
    let address = judge(context, "trusted", ["ok", "ok", "timeout"])?;

    context.cortenctl_on(worker, &["services", "stop", "pod-network"])?;
    grid.expect("x/a", &[(targets[0].clone(), "timeout"), (targets[1].clone(), "ok")])?;
    context.kubectl("delete pod trusted -n x --timeout=120s")?;
    create(context, "stranger", &targets)?;
    plugin_waits(context)?;
    let prober = grid.prober("y/a")?;
    let is_done = AtomicBool::new(false);
    let reused = std::thread::scope(|scope| {
        let flood = scope.spawn(|| -> Result<()> {
            while !is_done.load(Ordering::Relaxed) {
                prober.probe(&[target("udp", address, 80)], Duration::from_millis(1))?;
            }
            Ok(())
        });
        let started = context.cortenctl_on(worker, &["services", "start", "pod-network"]);
        let reused = started.and_then(|_| judge(context, "stranger", ["timeout", "ok", "timeout"]));
        is_done.store(true, Ordering::Relaxed);
        flood.join().map_err(|_| anyhow!("panicked"))?.and(reused)
    })?;
    ensure!(reused == address, "the second pod has {reused}, not {address}");
    context.kubectl("delete pod stranger -n x --timeout=120s")?;
    unselected(grid, &targets)
}

/// A pod that no policy selects starts without the daemon, and inherits neither flows nor rights with its address.
fn unselected(grid: &mut Grid<'_>, targets: &[String; 3]) -> Result<()> {
    let context = grid.context;
    let daemon = |verb: &str| context.cortenctl_on(&context.cluster.nodes[1], &["services", verb, "pod-network"]);
    daemon("stop")?;
    create(context, "bystander", targets)?;
    let address = judge(context, "bystander", ["timeout", "ok", "ok"])?;
    daemon("start")?;
    grid.prober("y/a")?.probe(&[target("udp", address, 80)], Duration::from_millis(50))?;
    context.kubectl("label pod bystander -n x --overwrite extra=trusted")?;
    context.eventually("the rights of a peer", || {
        let line = context.kubectl(&format!("exec bystander -n x -c main -- /test-web probe {}", targets[0]))?;
        ensure!(line.split_whitespace().nth(1) == Some("ok"), "{line}");
        Ok(())
    })?;
    daemon("stop")?;
    context.kubectl("delete pod bystander -n x --timeout=120s")?;
    create(context, "heir", targets)?;
    plugin_waits(context)?;
    if context.cluster.driver == DriverName::Namespace {
        let node = node_namespace(&context.cluster, &context.cluster.nodes[1]);
        let left = linux::netns::run_in(&node, || netlink::Conntrack::new()?.delete_flows_of(&[address]))??;
        ensure!(left == 0, "{address} has inherited {left} flows");
    }
    daemon("start")?;
    judge(context, "heir", ["timeout", "ok", "ok"])?;
    context.kubectl("delete pod heir -n x --timeout=120s").map(drop)
}

fn plugin_waits(context: &Context) -> Result<()> {
    let is_running = || {
        let processes = context.cortenctl_on(&context.cluster.nodes[1], &["processes"])?;
        ensure!(processes.contains("corten-cni"), "{processes}");
        Ok(())
    };
    context.eventually("a plugin that waits for the daemon", is_running).map(drop)
}

/// Creates a pod whose init containers count the packets that it has received, and then probe the targets.
fn create(context: &Context, name: &str, targets: &[String; 3]) -> Result<()> {
    let node = &context.cluster.nodes[1].name;
    let mut pod = grid::pod("x", name, &json!({"extra": name}), node, &container("main", &["sleep"]));
    let probe = container("probe", &["probe", &targets[0], &targets[1], &targets[2]]);
    pod["spec"]["initContainers"] = json!([container("count", &["cat", "/proc/net/snmp"]), probe]);
    context.create_raw("/api/v1/namespaces/x/pods", &pod.to_string()).map(drop)
}

/// Checks the logs of the init containers, and returns the pod's address.
fn judge(context: &Context, name: &str, expected: [&str; 3]) -> Result<IpAddr> {
    context.kubectl(&format!("wait --for=condition=Ready pod/{name} -n x --timeout=300s"))?;
    let probes = context.kubectl(&format!("logs {name} -n x -c probe"))?;
    let outcomes: Vec<&str> = probes.lines().filter_map(|line| line.split(' ').nth(1)).collect();
    ensure!(outcomes == expected, "the first probes of {name} should be {expected:?}: {probes}");
    let counters = context.kubectl(&format!("logs {name} -n x -c count"))?;
    let mut rows = counters.lines().map(|line| line.split(' '));
    let received =
        rows.next().zip(rows.next()).and_then(|(names, values)| names.zip(values).find(|c| c.0 == "InReceives"));
    ensure!(received == Some(("InReceives", "0")), "{name} has received packets: {counters}");
    let pod = context.get(&format!("pod {name} -n x"))?;
    addresses(&pod).next().context("the pod has no address")
}
