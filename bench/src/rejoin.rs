//! Measures how long a machine takes to rejoin its cluster after a power cut, compared with the boot time of a single
//! control plane machine. It does so for a worker and for a *member*, a control plane machine that runs a store
//! replica.
//!
//! Each machine stays off until its Node is no longer Ready. By that time, the machines that stayed on have reached
//! their maximum reconnect backoff, so the benchmark measures the worst case.

use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use qemu::{DriverName, Hardware, Node, Size, down, up};
use tests::context::{Context, condition};
use tests::report::line;

const CLUSTER: &str = "rejoinbench";
/// Target for how much longer than the boot of a single machine the rejoin may take.
const TARGET_LATER_SECONDS: f64 = 5.0;

pub fn run(driver: DriverName, rounds: u8) -> Result<()> {
    let artifacts = crate::program::image(&Hardware::default())?;
    // Boots a cluster with one worker, calls `measure` once per round, and removes the cluster.
    let on_cluster = |control_planes, measure: &mut dyn FnMut(&Context) -> Result<()>| {
        down::down(CLUSTER)?;
        let cluster = up::configure(CLUSTER, driver, Size { control_planes, workers: 1 }, &artifacts)?;
        Context { cluster, artifacts: artifacts.clone() }.run_and_remove(|context| {
            up::boot(&context.cluster, &context.artifacts, Instant::now())?;
            (0..rounds).try_for_each(|_| measure(context))
        })
    };
    // First measure the baseline, in a cluster with one control plane machine.
    let mut boots = Vec::new();
    // The worker stays off. It is configured only so that, on a small host, the control plane machine gets as few CPUs
    // as it does in the cluster of four machines.
    on_cluster(1, &mut |context| {
        for node in &context.cluster.nodes {
            context.driver().power_off(&context.cluster, node)?;
        }
        boots.push(seconds_until_ready(context, context.node())?);
        Ok(())
    })?;
    boots.sort_by(f64::total_cmp);
    let baseline = boots[boots.len() / 2];
    println!("a lone control plane is Ready after {baseline:.1} s, the median of {boots:.1?}");
    // Then measure the rejoin, in a cluster with three control plane machines.
    on_cluster(3, &mut |context| {
        let [member, worker] = power_cycle_member_and_worker(context)?;
        line("a member is later by, seconds", member - baseline, TARGET_LATER_SECONDS);
        line("a worker is later by, seconds", worker - baseline, TARGET_LATER_SECONDS);
        Ok(())
    })
}

/// Powers off the first control plane machine and the worker, and then powers them on one after the other. Returns the
/// seconds that each took to rejoin, in that order.
fn power_cycle_member_and_worker(context: &Context) -> Result<[f64; 2]> {
    let [member, other, _, worker] = &context.cluster.nodes[..] else {
        return Err(anyhow!("expected a cluster of four nodes"));
    };
    context.cortenctl(&["health", "--wait", "3m"])?;
    // Watch the Nodes through a machine that stays on.
    context.use_api_server_of(other)?;
    for node in [member, worker] {
        context.driver().power_off(&context.cluster, node)?;
    }
    for node in [member, worker] {
        context.eventually("a lost Node", || {
            ensure!(heartbeat_if_ready(context, node)?.is_none(), "{} is Ready", node.name);
            Ok(())
        })?;
    }
    context.use_api_server_of(member)?;
    let member_seconds = seconds_until_ready(context, member)?;
    // Wait until the member has finished starting, so that it does not compete with the worker for this host's CPUs.
    context.cortenctl_on(member, &["health", "--wait", "3m"])?;
    Ok([member_seconds, seconds_until_ready(context, worker)?])
}

/// Returns the seconds from power-on until the kubelet has reported its Node Ready. Reads are linearizable, so a member
/// that answers them has caught up with the store's leader.
fn seconds_until_ready(context: &Context, node: &Node) -> Result<f64> {
    let start = Instant::now();
    let since = pki::now();
    context.driver().power_on(&context.cluster, node, &context.artifacts)?;
    context.eventually(&format!("the return of {}", node.name), || {
        // In a cluster with one machine, the Node keeps its Ready status from before the power cut. A heartbeat
        // therefore counts only if it was sent after the power-on.
        let heartbeat = heartbeat_if_ready(context, node)?;
        ensure!(heartbeat.is_some_and(|time| time >= since), "it has not reported Ready");
        Ok(())
    })?;
    Ok(start.elapsed().as_secs_f64())
}

/// Returns the Node's last heartbeat in Unix seconds, or `None` if the Node is not Ready.
fn heartbeat_if_ready(context: &Context, node: &Node) -> Result<Option<i64>> {
    let node = context.get(&format!("node {} --request-timeout=2s", node.name))?;
    let Some(ready) = condition(&node, "Ready") else { return Ok(None) };
    if ready["status"] != "True" {
        return Ok(None);
    }
    let heartbeat = ready["lastHeartbeatTime"].as_str().and_then(|text| text.parse::<jiff::Timestamp>().ok());
    Ok(heartbeat.map(|time| time.as_second()))
}
