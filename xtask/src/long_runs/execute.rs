//! Executes long runs (the tests that are too slow for `cargo verify`) and records their results. Runs that allow it
//! are spread over several lanes, which are threads that each execute one run at a time.

use std::os::unix::process::CommandExt as _;
use std::panic::resume_unwind;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use anyhow::Result;
use image::workspace_root;
use jiff::{SignedDuration, Timestamp};

use super::record::{self, Entry, Record};
use super::table::Run;
use super::{interrupt, plan};
use crate::step::{self, Outcome};

/// A run that takes longer than this is killed and recorded as failed. The longest run is a release build.
const RUN_TIMEOUT: SignedDuration = SignedDuration::from_mins(150);

/// The state of one call of `cargo long-runs`.
pub struct Executor<'a> {
    checkout: &'a Path,
    /// Returns the command that performs a run in a lane.
    command: fn(&Run, u8) -> Command,
    /// The results of earlier calls, from which the duration of each run is predicted.
    record: &'a Record,
    /// The time during which runs may be started.
    budget: SignedDuration,
    start: Timestamp,
    interrupted: Arc<AtomicBool>,
    /// Whether a run was killed, and so could not remove its clusters.
    has_killed_run: AtomicBool,
    /// Held while a lane writes the record, or asks git whether the checkout is clean.
    checkout_lock: Mutex<()>,
}

impl<'a> Executor<'a> {
    /// Installs the signal handlers. The time `budget` counts from this call.
    pub fn new(record: &'a Record, budget: SignedDuration) -> Result<Self> {
        Ok(Executor {
            checkout: workspace_root(),
            command: cargo,
            record,
            budget,
            start: Timestamp::now(),
            interrupted: interrupt::catch_signals()?,
            has_killed_run: AtomicBool::new(false),
            checkout_lock: Mutex::new(()),
        })
    }

    pub fn is_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::SeqCst)
    }

    /// Performs the runs that fit into the budget, at most `jobs` at a time, and continues after a failure.
    ///
    /// # Errors
    /// The source code in the checkout has changed during the runs, or the results cannot be written.
    pub fn run_all(&self, runs: &[Run], jobs: u8) -> Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        // A batch is a group of runs that may execute concurrently.
        for batch in plan::batches(runs) {
            let earlier_clusters = interrupt::test_clusters(self.checkout);
            let queue = Mutex::new(batch.iter());
            let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
            let lanes: Vec<Result<Vec<Outcome>>> = thread::scope(|scope| {
                let threads: Vec<_> = (1..=jobs).map(|lane| scope.spawn(move || self.run_lane(lane, next))).collect();
                threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
            });
            // Clean up only between batches, when no other run can be using a new cluster.
            if self.has_killed_run.swap(false, Ordering::SeqCst) {
                interrupt::remove_test_clusters_except(self.checkout, &earlier_clusters);
            }
            for lane in lanes {
                outcomes.extend(lane?);
            }
        }
        Ok(outcomes)
    }

    /// Takes runs from the queue of a batch until the queue is empty.
    fn run_lane<'r>(&self, lane: u8, next: impl Fn() -> Option<&'r Run>) -> Result<Vec<Outcome>> {
        let mut outcomes = Vec::new();
        while let Some(run) = next() {
            let now = Timestamp::now();
            let used = now.duration_since(self.start);
            if !self.is_interrupted() && plan::should_start(self.record.get(&run.command), now, used, self.budget) {
                outcomes.extend(self.run_one(run, lane)?);
            }
        }
        Ok(outcomes)
    }

    /// Executes one run and records its result at once, so that a later interruption does not lose the result. Returns
    /// `None` if this run was interrupted.
    fn run_one(&self, run: &Run, lane: u8) -> Result<Option<Outcome>> {
        let lock_checkout = || self.checkout_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let commit = {
            let _lock = lock_checkout();
            record::tested_commit(self.checkout)?
        };
        let started = Timestamp::now();
        let prefix = format!("{lane} | ");
        let announce = |event: &str| step::print_line(&prefix, &format!("== {event}: cargo {}", run.command));
        announce(&format!("{} s", started.duration_since(self.start).as_secs()));

        let should_stop = || self.is_interrupted() || Timestamp::now().duration_since(started) > RUN_TIMEOUT;
        let mut command = (self.command)(run, lane);
        // In a process group of its own, the run can be killed together with the servers that it has started.
        command.process_group(0).stdin(Stdio::null());
        // A run counts as failed if it has skipped a test, or if it is a test suite that has run no test.
        let outcome = step::run_command(&run.command, &prefix, command, &should_stop).fail_if_skipped();
        // A signal that is sent to all processes can end the run before this code kills it. A run that has failed
        // during an interruption therefore counts as killed too.
        if outcome.was_killed || (self.is_interrupted() && !outcome.succeeded) {
            self.has_killed_run.store(true, Ordering::SeqCst);
            if self.is_interrupted() {
                announce("interrupted");
                return Ok(None);
            }
            announce(&format!("timed out after {RUN_TIMEOUT:#}"));
        }

        let finished = Timestamp::now();
        let entry = Entry { finished, passed: outcome.succeeded, duration: finished.duration_since(started), commit };
        let _lock = lock_checkout();
        record::insert(self.checkout, &run.command, entry)?;
        Ok(Some(outcome))
    }
}

fn cargo(run: &Run, lane: u8) -> Command {
    let mut command = step::cargo(&run.command);
    if run.command.starts_with("e2e ") {
        // Each lane names its test cluster differently, so that concurrent runs do not collide.
        command.args(["--name", &format!("e2elane{lane}")]);
    }
    command
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::super::table::Mode;
    use super::*;

    fn shell(run: &Run, _lane: u8) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", &run.command]);
        command
    }

    #[test]
    fn each_result_is_recorded_at_once_but_an_interrupted_run_is_not() {
        let folder = record::tests::new_checkout();
        let checkout = folder.path();
        let executor = Executor {
            checkout,
            command: shell,
            record: &Record::new(),
            budget: SignedDuration::MAX,
            start: Timestamp::now(),
            interrupted: Arc::default(),
            has_killed_run: AtomicBool::new(false),
            checkout_lock: Mutex::new(()),
        };
        // The first two runs finish. The interruption comes during or before the third, and the fourth never starts.
        let runs = ["false", "true", "sleep 100", "echo"].map(|line| Run { command: line.into(), mode: Mode::Alone });
        let results =
            || Vec::from_iter(record::read(checkout).unwrap().into_iter().map(|(run, last)| (run, last.passed)));
        let expected = [("false".to_owned(), false), ("true".to_owned(), true)];
        thread::scope(|scope| {
            let running = scope.spawn(|| executor.run_all(&runs, 1).unwrap());
            let deadline = Instant::now() + Duration::from_secs(60);
            // The executor signals nothing while it runs, so the test polls the record, which is all that a user sees.
            while results().len() < expected.len() && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(100));
            }
            let before_interruption = results();
            executor.interrupted.store(true, Ordering::SeqCst);
            assert_eq!(before_interruption, expected);
            assert_eq!(running.join().unwrap().len(), expected.len());
        });
        assert_eq!(results(), expected);
    }
}
