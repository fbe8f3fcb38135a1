//! `cargo long-runs`: the tests that are too slow for `cargo verify`, and must pass before a release.

mod record;
mod table;

use anyhow::{Result, ensure};

use crate::{step, verify};
use record::{FILE, Record};

#[derive(clap::Args)]
pub struct Options {
    /// Run those whose commands contain one of these texts; by default all that have not passed on this code.
    filter: Vec<String>,
    /// List the runs, with when and on which commit each last passed.
    #[arg(long)]
    list: bool,
    /// Run nothing, and fail unless all have passed on this code.
    #[arg(long, conflicts_with_all = ["list", "filter"])]
    check: bool,
}

/// Goes on after a failure, and records each pass at once, so that an interrupted call loses only one run.
pub fn run(options: &Options) -> Result<()> {
    if options.check {
        return ensure_passed();
    }
    let mut record = Record::read(image::workspace_root())?;
    let mut runs = table::runs()?;
    for filter in &options.filter {
        ensure!(runs.iter().any(|run| run.contains(filter)), "no run matches {filter:?}; --list shows them");
    }
    runs.retain(|run| options.filter.is_empty() || options.filter.iter().any(|filter| run.contains(filter)));
    if options.list {
        list(&record, &runs);
        return Ok(());
    }
    runs.retain(|run| !options.filter.is_empty() || !record.is_current(run));
    let commit = record.head()?;
    verify::install()?;
    let mut outcomes = Vec::new();
    for run in &runs {
        println!("\n== {} of {}: cargo {run}", outcomes.len() + 1, runs.len());
        let mut outcome = step::run(run, "", run);
        outcome.succeeded &= outcome.passed > 0 && outcome.skipped == 0;
        if outcome.succeeded {
            record.add(run, &commit)?;
        } else {
            record.withdraw(run)?;
        }
        outcomes.push(outcome);
    }
    println!("\n{}\nThe passes are in {FILE}; commit it.", step::summary(&outcomes));
    ensure!(outcomes.iter().all(|outcome| outcome.succeeded), "not all runs have passed");
    Ok(())
}

/// Checks the record before a release.
///
/// # Errors
/// Names the runs that have not passed on the code of this checkout.
pub fn ensure_passed() -> Result<()> {
    let record = Record::read(image::workspace_root())?;
    // This answer needs no build.
    let has_any = record.passes.keys().any(|run| record.is_current(run));
    ensure!(has_any, "no long run has passed on this code; run `cargo long-runs`");
    let mut due = table::runs()?;
    due.retain(|run| !record.is_current(run));
    ensure!(due.is_empty(), "these have not passed on this code; run `cargo long-runs`:\n  {}", due.join("\n  "));
    Ok(())
}

fn list(record: &Record<'_>, runs: &[String]) {
    for run in runs {
        let state = if record.is_current(run) { "passed" } else { "due" };
        let last = record.passes.get(run).map(|pass| format!("{} {:.8}", pass.time, pass.commit));
        println!("{state:6}  {:29}  cargo {run}", last.as_deref().unwrap_or("never"));
    }
}
