//! The long runs, each named by its arguments for cargo.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};

use crate::step;

/// Longer forms of tests that `cargo verify` runs.
const VARIATIONS: &[&str] = &[
    "test --tests --quiet --no-fail-fast -- --ignored soak_",
    "api history --rounds 4000",
    "api identity --thorough",
    "api twin --thorough",
    "run --quiet --bin bench -- cluster --dev --incidents",
    "e2e --driver namespace control_plane_faults --rounds 200 --seed 7",
    "e2e --driver namespace device_manager --rounds 30 --seed 7",
    "e2e --driver namespace leftovers --rounds 1000",
    "e2e --driver namespace limits --rounds 110",
    "e2e --driver namespace local_storage --rounds 30 --seed 7",
    "e2e --driver namespace network_churn --rounds 500",
    "e2e --driver namespace network_policy --rounds 500 --seed 7",
    "e2e --driver namespace node_faults --rounds 200 --seed 7",
];

/// Each scenario in the partition `long` of these commands is a run, so a new scenario cannot be forgotten.
const SCENARIOS: &[&str] = &["e2e --driver namespace", "e2e --driver qemu"];

/// Returns all runs. Builds the program `tests`, to ask it for its scenarios.
pub fn runs() -> Result<Vec<String>> {
    let mut runs: Vec<String> = VARIATIONS.iter().map(|run| (*run).to_owned()).collect();
    for command in SCENARIOS {
        let words = format!("{command} --list --partition long");
        let output = step::cargo(&words).stderr(Stdio::inherit()).output().context("cargo")?;
        let listed = String::from_utf8_lossy(&output.stdout);
        let names: Vec<&str> = listed.lines().filter_map(|line| line.strip_suffix(": test")).collect();
        ensure!(output.status.success() && !names.is_empty(), "cargo {words} lists no scenarios");
        runs.extend(names.iter().map(|name| format!("{command} {name}")));
    }
    Ok(runs)
}
