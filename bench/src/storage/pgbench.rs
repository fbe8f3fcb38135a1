//! Compares PostgreSQL's throughput (pgbench) on local volumes that are backed by ext4 and XFS image files with its
//! throughput on a plain directory of the same disk.

use anyhow::{Context as _, Result};
use tests::context::Context;
use tests::report::line;
use tests::support::{postgres, volumes};

use super::median;

/// Minimum throughput on an image file, in percent of the throughput on the directory.
const TARGET_PERCENT: f64 = 75.0;
/// Pod names with their StorageClasses, where `None` is the default class. The first entry is the baseline.
const SERVERS: [(&str, Option<&str>); 3] =
    [("directory", Some(volumes::DIRECTORY)), ("ext4", None), ("xfs", Some(volumes::XFS))];
/// pgbench's scale factor. Each unit adds 100,000 rows to the accounts table.
const SCALE: u32 = 8;
/// The benchmark runs many short rounds, because the speed of a shared disk varies over time.
const ROUNDS: usize = 7;
const RUN: &str = "pgbench --no-vacuum --client=4 --time=3";

pub fn run(context: &Context) -> Result<()> {
    for (name, class) in SERVERS {
        volumes::create(context, &[volumes::claim(name, class, "2Gi"), postgres::pod(name, postgres::SERVE)])?;
    }
    for (name, _) in SERVERS {
        postgres::wait_until_serving(context, name)?;
        postgres::fill(context, name, SCALE)?;
        postgres::query(context, name, "checkpoint")?;
    }
    // Each round holds one rate per server, in the order of `SERVERS`. Index 0 is therefore the baseline.
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        rounds.push(SERVERS.iter().map(|(name, _)| rate(context, name)).collect::<Result<Vec<f64>>>()?);
    }
    println!("`{RUN}` at scale {SCALE}; medians of {ROUNDS} rounds, and the target is a minimum");
    for (index, (name, _)) in SERVERS.iter().enumerate() {
        let rate = median(rounds.iter().map(|round| round[index]).collect());
        if index == 0 {
            println!("  {name}: {rate:.0} per second");
        } else {
            let percent = median(rounds.iter().map(|round| 100.0 * round[index] / round[0]).collect());
            // In the output, "% of that" refers to the directory's rate, which is printed first.
            line(&format!("{name}: {rate:.0} per second, % of that"), percent, TARGET_PERCENT);
        }
    }
    Ok(())
}

/// Runs pgbench in the pod and returns the transactions per second.
fn rate(context: &Context, pod: &str) -> Result<f64> {
    let report = postgres::shell(context, pod, RUN)?;
    let rate = report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
    rate.with_context(|| format!("pgbench says: {report}"))
}
