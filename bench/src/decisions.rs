//! Benchmarks the scheduling algorithm in this process, without an API server, store or network. A [`Shape`] is a named
//! workload; its `floor` is upstream's throughput threshold in pods per second, with which the result is compared.

use std::time::Duration;

use anyhow::{Result, anyhow};
use scheduler_framework::simulation::{SimulationError, Simulator};
use tests::support::shapes::{Shape, node, pod};

use crate::sizes::Sizes;

/// Schedules all pods of a shape and prints one table row with the throughput, latency and memory.
pub fn run(shape: &Shape, sizes: &Sizes) -> Result<()> {
    // `before` pods are scheduled first to fill the cluster, and only the `measured` pods after them are timed.
    let (nodes, before, measured) = sizes.of(shape);
    let mut simulator = Simulator::default();
    let failed = |error: SimulationError| anyhow!("{}: {error}", shape.name);
    for number in 0..nodes {
        simulator.add_node(node(number)).map_err(failed)?;
    }
    simulator.schedule((0..before).map(|n| pod("before", n, shape.before_pod))).map_err(failed)?;
    let result = simulator.schedule((0..measured).map(|n| pod("measured", n, shape.pod))).map_err(failed)?;
    // `decisions` holds the duration of each scheduling decision.
    let total: Duration = result.decisions.iter().sum();
    let mut sorted = result.decisions.clone();
    sorted.sort();
    let percentile_micros = |percent: usize| sorted.get(sorted.len() * percent / 100).map_or(0, Duration::as_micros);
    #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
    let rate = measured as f64 / total.as_secs_f64();
    // The columns are the shape, the three sizes, pods per second, the median and 99th percentile in microseconds, the
    // unschedulable pods, the rate as a multiple of the floor, and resident and anonymous memory in MiB.
    println!(
        "{:<38} {nodes:>6} {before:>6} {measured:>7} {rate:>10.0} {:>8} {:>8} {:>8} {:>8.0}x {:>6} {:>9}",
        shape.name,
        percentile_micros(50),
        percentile_micros(99),
        result.unschedulable,
        rate / shape.floor.max(1.0),
        tests::support::stack::resident_mib(std::process::id()),
        tests::support::stack::anonymous_mib(std::process::id()),
    );
    Ok(())
}
