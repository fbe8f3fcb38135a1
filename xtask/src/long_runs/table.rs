//! Lists the long runs: the scenarios that `cargo verify` leaves out, and longer variations of other tests.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use crate::step;

/// A test that `cargo verify` leaves out.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    /// The arguments of cargo that start the run. They also identify the run in the recorded results.
    pub command: String,
    pub mode: Mode,
}

/// Whether other runs may use the host at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The run spends much of its time waiting, and its timeouts allow for a busy host.
    Parallel,
    /// The run has short timeouts, emulates machines, or loads the host on purpose.
    Alone,
}

/// Tests with flags that make them longer.
const VARIATIONS: &[(&str, Mode)] = &[
    ("api history --rounds 4000", Mode::Parallel),
    ("api identity --thorough", Mode::Parallel),
    ("api twin --thorough", Mode::Parallel),
    ("e2e --driver namespace control_plane_faults --rounds 200 --seed 7", Mode::Parallel),
    ("e2e --driver namespace device_manager --rounds 30 --seed 7", Mode::Parallel),
    ("e2e --driver namespace leftovers --rounds 1000", Mode::Parallel),
    ("e2e --driver namespace local_storage --rounds 30 --seed 7", Mode::Parallel),
    ("e2e --driver namespace network_churn --rounds 500", Mode::Parallel),
    ("e2e --driver namespace network_policy --rounds 500 --seed 7", Mode::Parallel),
    ("e2e --driver namespace node_faults --rounds 200 --seed 7", Mode::Parallel),
    ("e2e --driver namespace limits --rounds 110", Mode::Alone),
    ("run --quiet --bin bench -- cluster --dev --incidents", Mode::Alone),
    ("test --workspace --tests --quiet --no-fail-fast -- --ignored soak_", Mode::Alone),
];

/// The partitions (named groups of end-to-end scenarios) that contain long runs. Each entry has the arguments of cargo,
/// the partition and the mode. Every scenario in these partitions is a run, so a new scenario cannot be forgotten.
const PARTITIONS: &[(&str, &str, Mode)] = &[
    ("e2e --driver namespace", "long", Mode::Parallel),
    ("e2e --driver namespace", "long-alone", Mode::Alone),
    ("e2e --driver qemu", "long-alone", Mode::Alone),
];

/// Returns all runs. Builds the program `tests`, to ask it for its scenarios.
pub fn runs() -> Result<Vec<Run>> {
    let mut scenarios = Vec::new();
    for &(e2e, partition, mode) in PARTITIONS {
        let words = format!("{e2e} --list --partition {partition}");
        let output = step::cargo(&words).stderr(Stdio::inherit()).output().context("cargo")?;
        let listed = String::from_utf8_lossy(&output.stdout);
        let names: Vec<&str> = listed.lines().filter_map(|line| line.strip_suffix(": test")).collect();
        ensure!(output.status.success() && !names.is_empty(), "cargo {words} lists no scenarios");
        scenarios.extend(names.iter().map(|name| Run { command: format!("{e2e} {name}"), mode }));
    }
    Ok(with_variations(scenarios))
}

/// Adds the [`VARIATIONS`]. A variation replaces the same scenario without flags, because it tests everything that the
/// plain scenario does, and both would use the same cluster names.
fn with_variations(mut runs: Vec<Run>) -> Vec<Run> {
    for &(command, mode) in VARIATIONS {
        runs.retain(|run| !command.starts_with(&format!("{} --", run.command)));
        runs.push(Run { command: command.to_owned(), mode });
    }
    // Put the parallel runs first (`false` sorts before `true`), because only runs that are adjacent in the list can
    // run concurrently.
    runs.sort_by_key(|run| run.mode == Mode::Alone);
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variation_replaces_its_plain_scenario() {
        // Only the first command has a variation. The second is a mere prefix of it, and the third has a variation only
        // for another driver.
        for (command, is_kept) in [
            ("e2e --driver namespace leftovers", false),
            ("e2e --driver namespace left", true),
            ("e2e --driver qemu network_policy", true),
        ] {
            let run = Run { command: command.to_owned(), mode: Mode::Alone };
            assert_eq!(with_variations(vec![run.clone()]).contains(&run), is_kept, "{command}");
        }
    }
}
