//! `cargo verify` runs everything that continuous integration runs: the lints, the build, and then the tests in stages.
//! It continues after any failed step except the build, and prints a summary at the end.

use std::panic::resume_unwind;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::long_runs;
use crate::setup::{self, BUILD};
use crate::step::{self, Outcome};

/// A step's name, and the arguments of cargo that run it.
type Step = (&'static str, &'static str);

/// Steps that run one after the other.
type Lane = &'static [Step];

const LINTS: &[Lane] = &[
    &[("format", "fmt --all --check"), ("dashboard", "dashboard")],
    &[("lints", "clippy --workspace --all-targets --quiet -- --deny warnings")],
];

/// Stages run one after the other. The lanes of a stage run concurrently, since they spend much of their time waiting
/// for timeouts, leases and clients.
const STAGES: &[&[Lane]] = &[
    &[
        &[
            ("unit", "test --workspace --tests --no-fail-fast --quiet -- --include-ignored --skip soak_ --skip bless_"),
            // Only this crate has doctests, and rustdoc would take seconds to check each of the others.
            ("doctests", "test --package controller --doc --quiet"),
        ],
        &[
            ("image", "run --quiet --bin tests -- image"),
            ("repository", "run --quiet --bin tests -- repository"),
            ("book", "book"),
            ("other control", "control idle growth"),
        ],
        &[("control", "control --skip idle --skip growth")],
    ],
    &[
        &[("first lane", "e2e --driver namespace --partition first")],
        &[("second lane", "e2e --name e2esecond --driver namespace --partition second")],
        &[
            ("third lane", "e2e --name e2ethird --driver namespace --partition third"),
            ("slowest api", "api twin kubectl kubectl-1.34"),
        ],
        &[
            ("other api", "api --skip twin --skip kubectl --skip kubectl-1.34"),
            ("fourth lane", "e2e --name e2efourth --driver namespace --partition fourth"),
        ],
    ],
    &[&[("namespace alone", "e2e --driver namespace --partition alone")]],
    // QEMU runs alone: an emulated machine that shares its CPUs slows down so much that its components lose their
    // leases.
    &[&[("qemu", "e2e --driver qemu --partition alone")]],
];

/// The reason that the program `tests` gives for skipping a check that needs programs from conda-forge.
const NO_MICROMAMBA: &str = ": needs micromamba";

/// Runs all steps and prints their counts.
///
/// # Errors
/// The user is not root, a step has failed, or a test was skipped for another reason than a missing micromamba.
pub fn run() -> Result<()> {
    let start = Instant::now();
    setup::check_host()?;
    let mut outcomes = Vec::new();
    let (installed, built) = thread::scope(|scope| {
        // Install the tools while compiling, since installing mostly waits for the network.
        let installing = scope.spawn(setup::install);
        outcomes.extend(run_concurrently(start, LINTS));
        let built = run_concurrently(start, &[&[("build", BUILD)]]);
        (installing.join().unwrap_or_else(|panic| resume_unwind(panic)), built)
    });
    let is_built = built.iter().all(|outcome| outcome.succeeded);
    outcomes.extend(built);
    if is_built {
        outcomes.extend(STAGES.iter().flat_map(|stage| run_concurrently(start, stage)));
    }
    println!("\n== {} s: summary", start.elapsed().as_secs());
    println!("The ten slowest steps:\n{}\n{}", step::slowest(&outcomes, 10), step::summary(&outcomes));
    if is_built {
        println!("{}", long_runs::overview()?);
    }
    installed?;
    let has_micromamba = Command::new("micromamba").arg("--version").output().is_ok();
    println!("{}", verdict(&outcomes, has_micromamba)?);
    Ok(())
}

fn run_concurrently(start: Instant, lanes: &[Lane]) -> Vec<Outcome> {
    let names: Vec<&str> = lanes.iter().copied().flatten().map(|(name, _)| *name).collect();
    println!("\n== {} s: {}", start.elapsed().as_secs(), names.join(", "));
    thread::scope(|scope| {
        let threads: Vec<_> = lanes.iter().map(|&lane| scope.spawn(move || run_lane(lane))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

fn run_lane(lane: Lane) -> Vec<Outcome> {
    lane.iter().map(|&(name, args)| step::run(name, &format!("{name} | "), args)).collect()
}

/// Returns the closing message of a run that passes, or fails if a step has failed or skipped a test.
fn verdict(outcomes: &[Outcome], has_micromamba: bool) -> Result<String> {
    let failed: Vec<&str> = outcomes.iter().filter(|step| !step.succeeded).map(|step| step.name.as_str()).collect();
    ensure!(failed.is_empty(), "these steps failed: {}", failed.join(", "));
    let skipped: usize = outcomes.iter().map(|step| step.skipped).sum();
    if skipped == 0 {
        return Ok("all checks passed".to_owned());
    }
    let skips = outcomes.iter().flat_map(|step| &step.skips);
    let without_micromamba: Vec<&str> = skips.filter_map(|skip| skip.strip_suffix(NO_MICROMAMBA)).collect();
    ensure!(
        !has_micromamba && without_micromamba.len() == skipped,
        "{skipped} skipped, and a skip counts as a failure"
    );
    Ok(format!(
        "Nothing failed, but these checks were skipped in whole or in part: {}.\n\
         They need micromamba on the PATH: https://mamba.readthedocs.io has it under Installation.",
        without_micromamba.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a step that has succeeded. It has skipped `skipped` tests, and has printed the reasons in `skips`.
    fn passed(skipped: usize, skips: &[&str]) -> Outcome {
        let skips = skips.iter().map(|skip| (*skip).to_owned()).collect();
        Outcome { succeeded: true, skipped, skips, ..Outcome::default() }
    }

    fn failed(skipped: usize, skips: &[&str]) -> Outcome {
        Outcome { succeeded: false, ..passed(skipped, skips) }
    }

    #[test]
    fn only_a_missing_micromamba_excuses_a_skip() {
        const HELM: &str = "helm: needs micromamba";
        let with_micromamba = |outcome: Outcome| verdict(&[outcome], true);
        let without_micromamba = |outcome: Outcome| verdict(&[outcome], false);
        assert_eq!(with_micromamba(passed(0, &[])).unwrap(), "all checks passed");
        assert!(without_micromamba(passed(1, &[HELM])).unwrap().contains("in part: helm."));
        // A failed step is always an error.
        assert!(with_micromamba(failed(0, &[])).is_err());
        assert!(without_micromamba(failed(1, &[HELM])).is_err());
        // A skip is an error if micromamba is installed, if the skip has another reason, or if it has no reason.
        assert!(with_micromamba(passed(1, &[HELM])).is_err());
        assert!(without_micromamba(passed(2, &[HELM, "dns: no dig"])).is_err());
        assert!(without_micromamba(passed(1, &[])).is_err());
    }
}
