//! A machine that was off for long is back in its cluster at most five seconds later than a lone machine boots.
//!
//! "Long" is until its Node is no longer Ready. By then every peer retries at its slowest.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use qemu::{Node, Size, up};

use crate::context::{Context, condition};

const CLUSTER: &str = "e2erejoin";
const ALLOWANCE: Duration = Duration::from_secs(5);

pub fn run(context: &Context) -> Result<()> {
    let alone = boot_alone(context)?;
    println!("  a lone control plane: {:.1} s", alone.as_secs_f64());
    context.on_cluster(CLUSTER, Size { control_planes: 3, workers: 1 }, |context| {
        let [member, other, _, worker] = &context.cluster.nodes[..] else { return Err(anyhow!("not four nodes")) };
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        context.cortenctl(&["health", "--wait", "3m"])?;
        context.use_api_server_of(other)?;
        [member, worker].iter().try_for_each(|node| context.driver().power_off(&context.cluster, node))?;
        for node in [member, worker] {
            context.eventually("a lost Node", || {
                ensure!(!is_ready(context, node)?, "{} is Ready", node.name);
                Ok(())
            })?;
        }
        context.use_api_server_of(member)?;
        let times = [("member", time_to_return(context, member)?), ("worker", time_to_return(context, worker)?)];
        for (kind, time) in times {
            let later = time.as_secs_f64() - alone.as_secs_f64();
            println!("  a {kind}: {:.1} s, which is {later:+.1} s (target +{ALLOWANCE:?})", time.as_secs_f64());
        }
        ensure!(times.iter().all(|(_, time)| *time <= alone + ALLOWANCE), "the target is missed");
        let members = context.cortenctl_on(member, &["store", "members"])?;
        let voters = members.lines().filter(|line| line.split_whitespace().skip(2).take(2).eq(["yes", "yes"]));
        ensure!(voters.count() == 3, "expected three healthy voters:\n{members}");
        Ok(())
    })
}

/// Returns the median of three boots after a power cut.
fn boot_alone(context: &Context) -> Result<Duration> {
    let mut times = [Duration::ZERO; 3];
    // The worker stays off. On a small host, it makes the control plane get as few processors as one of four machines.
    context.on_cluster(CLUSTER, Size { control_planes: 1, workers: 1 }, |context| {
        up::boot(&context.cluster, &context.artifacts, Instant::now())?;
        for time in &mut times {
            context.cluster.nodes.iter().try_for_each(|node| context.driver().power_off(&context.cluster, node))?;
            *time = time_to_return(context, context.node())?;
        }
        Ok(())
    })?;
    times.sort_unstable();
    Ok(times[1])
}

/// Measures from power-on until the kubelet has renewed its Lease and the Node is Ready. Reads are linearizable, so a
/// member that answers them has caught up with the store's leader.
fn time_to_return(context: &Context, node: &Node) -> Result<Duration> {
    let (start, since) = (Instant::now(), jiff::Timestamp::now());
    context.driver().power_on(&context.cluster, node, &context.artifacts)?;
    context.eventually(&format!("the return of {}", node.name), || {
        let lease = context.get(&format!("-n kube-node-lease lease {} --request-timeout=2s", node.name))?;
        let renewed: jiff::Timestamp = lease["spec"]["renewTime"].as_str().unwrap_or_default().parse()?;
        ensure!(renewed > since, "its Lease was renewed at {renewed}");
        ensure!(is_ready(context, node)?, "its Node is not Ready");
        Ok(())
    })?;
    Ok(start.elapsed())
}

fn is_ready(context: &Context, node: &Node) -> Result<bool> {
    let node = context.get(&format!("node {} --request-timeout=2s", node.name))?;
    Ok(condition(&node, "Ready").is_some_and(|ready| ready["status"] == "True"))
}
