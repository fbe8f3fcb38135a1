//! Benchmarks of replicated clusters, with their targets: the loss of a leader, and the cost of replication.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::Failure;
use crate::load::{self, Measurement};
use crate::target::Target;
use crate::workload::WORKLOADS;

/// The benchmarks that take a leader down, each with its name and the signal that it sends. A stopped process keeps its
/// connections open but does not answer, like a machine without power.
pub const LOSSES: [(&str, Signal); 2] = [("leader-kill", Signal::SIGKILL), ("leader-freeze", Signal::SIGSTOP)];
/// The name of the benchmark that compares a replicated cluster with a single member.
pub const COST: &str = "replication-cost";

const FAIL_OVER_TARGET: Duration = Duration::from_secs(1);

/// Sends `signal` to each cluster's leader, `count` times, and prints the times until a write succeeds again.
///
/// # Errors
/// Fails if a cluster is external or elects no new leader.
pub async fn fail_over(targets: &mut [Target], name: &str, signal: Signal, count: usize) -> Result<(), Failure> {
    let mut times = vec![Vec::new(); targets.len()];
    let start = Instant::now();
    for _ in 0..count {
        for (target, times) in targets.iter_mut().zip(&mut times) {
            times.push(target.fail_over(signal).await?);
        }
    }
    let row = |times| Measurement::new(format!("{name}, {count} times"), times, start.elapsed());
    let rows: Vec<Measurement> = times.into_iter().map(row).collect();
    for (row, target) in rows.iter().zip(targets.iter()) {
        println!("{row}  {}", target.name);
    }
    if let [ours, peer] = rows.as_slice() {
        println!("{}", ours.ratio(peer));
        let is_met = ours.p99 <= FAIL_OVER_TARGET.min(peer.p99) && ours.p50 <= peer.p50;
        println!("  target: p99 at most {FAIL_OVER_TARGET:?}, p50 and p99 at most 1.00x: {}", verdict(is_met));
    }
    Ok(())
}

/// Prints the median time of a put in each cluster relative to a single member of the same program.
///
/// # Errors
/// Fails if a cluster is external or a put is rejected.
pub async fn cost(targets: &mut [Target], dir: &Path, clients: usize, time: Duration) -> Result<(), Failure> {
    let [put, ..] = &WORKLOADS;
    let mut factors = Vec::new();
    for (index, target) in targets.iter_mut().enumerate() {
        let single = target.single_member(&dir.join(format!("{index}-{clients}"))).await?;
        // Make a single client connect to the leader. A follower would forward its writes, which takes longer.
        target.put_leader_first().await?;
        let mut medians = Vec::new();
        for (cluster, size) in [(&single, "one member"), (&*target, "all members")] {
            let connections = cluster.connect(clients.min(100)).await?;
            let row = load::run(cluster, put, &connections, clients, time).await?;
            println!("{row}  {}, {size}", cluster.name);
            medians.push(row.p50.as_secs_f64());
        }
        let (one_member, all_members) = (medians[0], medians[1]);
        factors.push(all_members / one_member.max(1e-9));
    }
    match factors.as_slice() {
        [ours, peer] => println!("  {COST}: {ours:.2}x; target: at most {peer:.2}x: {}", verdict(ours <= peer)),
        _ => println!("  {COST}: {factors:.2?}"),
    }
    Ok(())
}

fn verdict(is_met: bool) -> &'static str {
    if is_met { "met" } else { "MISSED" }
}
