//! `cargo long-runs` runs the tests that are too slow for `cargo verify`.
//!
//! [`table`] lists these long runs, [`record`] stores each one's last result in a committed file, [`plan`] decides
//! which to start, and [`execute`] starts them. A run is "due" unless it has passed within two weeks, and a due run
//! blocks a release.

mod execute;
mod interrupt;
mod plan;
mod record;
mod table;

use anyhow::{Result, ensure};
use image::workspace_root;
use jiff::{SignedDuration, Timestamp};

use crate::{setup, step};
use execute::Executor;
use plan::Status;
use record::{FILE, Record};
use table::Run;

#[derive(clap::Args)]
pub struct Options {
    /// Select the runs whose commands contain one of these texts.
    filter: Vec<String>,
    /// Leave out the runs whose commands contain this text; may be repeated.
    #[arg(long, value_name = "FILTER")]
    skip: Vec<String>,
    /// Start the runs that are expected to fit into this much time, such as 60m. Failed runs start first, and then
    /// those with the oldest results. A run that has started is allowed to finish. Without this flag or a filter, all
    /// runs that hold up a release are started.
    #[arg(long = "for", value_name = "DURATION")]
    budget: Option<SignedDuration>,
    /// Start up to this many runs at a time. Runs in QEMU, and others that need a quiet host, always run alone.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// List the runs in the order in which they would start, with their last results.
    #[arg(long, conflicts_with = "budget")]
    list: bool,
    /// Run nothing, and fail unless every run has passed within the last two weeks.
    #[arg(long, conflicts_with_all = ["list", "filter", "skip", "budget"])]
    check: bool,
}

impl Options {
    fn select(&self, mut runs: Vec<Run>) -> Result<Vec<Run>> {
        for filter in self.filter.iter().chain(&self.skip) {
            let is_known = runs.iter().any(|run| run.command.contains(filter));
            ensure!(is_known, "no run matches {filter:?}; --list shows them");
        }
        let matches = |run: &Run, filters: &[String]| filters.iter().any(|filter| run.command.contains(filter));
        runs.retain(|run| (self.filter.is_empty() || matches(run, &self.filter)) && !matches(run, &self.skip));
        Ok(runs)
    }
}

/// Lists, checks or starts the long runs.
///
/// # Errors
/// The options or the record are invalid, code is uncommitted, a run has failed, or the user has interrupted.
pub fn run(options: &Options) -> Result<()> {
    if options.check {
        ensure_passed()?;
        println!("every long run has passed within the last two weeks");
        return Ok(());
    }
    ensure!(options.budget.is_none_or(|budget| budget.is_positive()), "--for must be longer than zero");
    let record = record::read(workspace_root())?;
    let mut runs = options.select(table::runs()?)?;
    plan::sort_by_urgency(&mut runs, &record, Timestamp::now());
    if options.list {
        println!("{}", describe(&runs, &record));
        return Ok(());
    }
    // Without a filter or a time limit, only the due runs are started.
    if options.filter.is_empty() && options.budget.is_none() {
        runs = due(&runs, &record);
    }
    perform(&runs, &record, options)
}

fn perform(runs: &[Run], record: &Record, options: &Options) -> Result<()> {
    // Fail early if code is uncommitted.
    record::tested_commit(workspace_root())?;
    // Build before the first run starts, so that the build time does not count towards that run's duration, and a
    // compile error is not recorded as a failure of every run.
    setup::prepare()?;
    let executor = Executor::new(record, options.budget.unwrap_or(SignedDuration::MAX))?;
    let outcomes = executor.run_all(runs, options.jobs)?;
    println!("\n{}", step::summary(&outcomes));
    let was_not_run = |run: &Run| outcomes.iter().all(|outcome| outcome.name != run.command);
    let left: Vec<Run> = due(runs, record).into_iter().filter(was_not_run).collect();
    if !left.is_empty() {
        println!("These runs were not reached, and hold up a release:\n{}", describe(&left, record));
    }
    println!("{} of {} selected runs have finished. Commit their results in {FILE}.", outcomes.len(), runs.len());
    ensure!(!executor.is_interrupted(), "interrupted");
    ensure!(outcomes.iter().all(|outcome| outcome.succeeded), "not all runs have passed");
    Ok(())
}

/// Checks the record before a release.
///
/// # Errors
/// Names the runs that have failed, or have not passed within the last two weeks.
pub fn ensure_passed() -> Result<()> {
    let record = record::read(workspace_root())?;
    ensure_none_due(&table::runs()?, &record)
}

fn ensure_none_due(runs: &[Run], record: &Record) -> Result<()> {
    let due = due(runs, record);
    ensure!(
        due.is_empty(),
        "{} long runs hold up a release; run `cargo long-runs`:\n{}",
        due.len(),
        describe(&due, record)
    );
    Ok(())
}

/// Returns a sentence that counts the long runs, for the summary of `cargo verify`.
///
/// # Errors
/// The record is invalid, or the scenarios cannot be listed.
pub fn overview() -> Result<String> {
    let runs = table::runs()?;
    let due = due(&runs, &record::read(workspace_root())?).len();
    Ok(format!("{} runs are left to `cargo long-runs`; {due} of them have failed or have no recent pass.", runs.len()))
}

/// Returns the runs that hold up a release.
fn due(runs: &[Run], record: &Record) -> Vec<Run> {
    let is_due = |run: &&Run| Status::of(record.get(&run.command), Timestamp::now()) != Status::Passed;
    runs.iter().filter(is_due).cloned().collect()
}

/// Formats a line for each run: its status, the end time, duration and commit of its last result, and its command.
fn describe(runs: &[Run], record: &Record) -> String {
    let line = |Run { command, .. }: &Run| {
        let last = record.get(command);
        let status = Status::of(last, Timestamp::now()).as_str();
        let last = last.map(|last| format!("{:.0} {:5} s {:.8}", last.finished, last.duration.as_secs(), last.commit));
        format!("{status:9}  {:37}  cargo {command}", last.unwrap_or_default())
    };
    Vec::from_iter(runs.iter().map(line)).join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_needs_a_recent_pass_of_every_run() {
        let entry = |passed, days_ago: i64| record::Entry {
            finished: Timestamp::now() - SignedDuration::from_hours(24 * days_ago),
            passed,
            duration: SignedDuration::ZERO,
            commit: "1a2b3c".to_owned(),
        };
        let runs = [Run { command: "api twin".to_owned(), mode: table::Mode::Alone }];
        // Each row has a last result that blocks a release, and the status that the error must name.
        for (last, status) in [
            (None, "never run"),
            (Some(entry(false, 0)), "failed"),
            (Some(entry(true, 15)), "expired"),
            // A pass in the future was recorded with a wrong clock.
            (Some(entry(true, -1)), "expired"),
        ] {
            let record = Record::from_iter(last.map(|last| ("api twin".to_owned(), last)));
            let error = ensure_none_due(&runs, &record).unwrap_err().to_string();
            assert!(error.contains(status) && error.ends_with("cargo api twin"), "{error}");
        }
        // A pass from 13 days ago is recent enough, and the failure of a run that no longer exists is ignored.
        let record = [("api twin", entry(true, 13)), ("a run that was removed", entry(false, 0))];
        ensure_none_due(&runs, &record.map(|(run, last)| (run.to_owned(), last)).into()).unwrap();
    }
}
