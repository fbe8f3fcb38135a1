//! Policies are in force before a pod's first packet, in its init containers, at an address that another pod has just
//! had, and while pod-network is down.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::json;

use super::grid::{self, Grid, container, target};
use super::specification::addresses;
use crate::context::Context;

/// The worker's IPv4 range has room for one more pod, so both new pods get the same address.
pub fn run(grid: &mut Grid<'_>) -> Result<()> {
    let (context, worker) = (grid.context, &grid.context.cluster.nodes[1]);
    let (guarded, open) = (grid.address("x/b")?, grid.address("y/a")?);
    let targets = [target("tcp", guarded, 80), target("tcp", open, 80), target("tcp", open, 81)];
    let is_new = json!({"matchExpressions": [{"key": "extra", "operator": "Exists"}]});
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
    context.eventually("a plugin that waits for the daemon", || {
        let processes = context.cortenctl_on(worker, &["processes"])?;
        ensure!(processes.contains("corten-cni"), "{processes}");
        Ok(())
    })?;
    let (prober, is_done) = (grid.prober("y/a")?, AtomicBool::new(false));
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
    context.kubectl("delete pod stranger -n x --timeout=120s").map(drop)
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
