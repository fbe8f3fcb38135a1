//! Runs the per-machine steps of an upgrade in batches: control planes one at a time, and workers several at a time
//! within a zone. A worker that fails is "set aside": the run continues without it, up to `--max-failures`.

use std::num::ParseIntError;

use anyhow::{anyhow, bail};
use futures_util::future::join_all;

use super::plan::{Rank, Stage};
use crate::{output, progress};

/// A number of workers, or a share of them, like Kubernetes's `IntOrString`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Amount {
    Count(usize),
    Percent(usize),
}

impl Amount {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let parsed: Result<_, ParseIntError> = match text.strip_suffix('%') {
            Some(percent) => percent.parse().map(Self::Percent),
            None => text.parse().map(Self::Count),
        };
        match parsed {
            Ok(Self::Percent(101..)) | Err(_) => bail!("expected a number, or a percentage of at most 100%"),
            Ok(amount) => Ok(amount),
        }
    }

    /// Returns the amount as a number of workers. A percentage is rounded up, as in a DaemonSet's `maxUnavailable`.
    pub(super) fn of(self, workers: usize) -> usize {
        match self {
            Self::Count(count) => count,
            Self::Percent(percent) => (workers * percent).div_ceil(100),
        }
    }
}

/// A machine's position in the run. Machines are upgraded in ascending order of position, and only machines with equal
/// positions share a batch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// Orders downgraded workers first, then the control planes with the store's leader last, then upgraded workers.
    pub(super) rank: Rank,
    /// False if the machine has the image already. Machines that have the image come first, since an interrupted run
    /// may have left them cordoned.
    pub(super) reboots: bool,
    /// True if the machine is downgraded.
    pub(super) is_downgrade: bool,
    pub(super) zone: String,
}

impl Position {
    pub(super) fn is_worker(&self) -> bool {
        self.rank.stage != Stage::ControlPlanes
    }
}

/// The workers that were set aside.
pub(super) struct Failures {
    allowed: usize,
    errors: Vec<anyhow::Error>,
}

impl Failures {
    pub(super) fn allowing(allowed: usize) -> Self {
        Self { allowed, errors: Vec::new() }
    }

    /// Records the errors of one batch, whose machines are all workers or all control planes.
    ///
    /// # Errors
    /// The run must stop, because a control plane has failed or too many workers have.
    pub(super) fn add(&mut self, is_worker: bool, errors: Vec<anyhow::Error>) -> anyhow::Result<()> {
        // The run continues if the batch had no errors, or if only workers have failed and the total is still allowed.
        let can_continue = errors.is_empty() || (is_worker && self.errors.len() + errors.len() <= self.allowed);
        for error in errors {
            if can_continue {
                progress::warn(&format!("skipped: {}", output::one_line(&error)));
            }
            self.errors.push(error);
        }
        if can_continue {
            return Ok(());
        }
        match self.errors.len() {
            1 => Err(self.errors.remove(0)),
            count => bail!("stopped after {count} machines failed: {}", self.list()),
        }
    }

    /// Fails if any machine was set aside.
    pub(super) fn finish(&self) -> anyhow::Result<()> {
        match self.errors.len() {
            0 => Ok(()),
            count => Err(anyhow!("machines that failed and were skipped: {count}: {}", self.list())),
        }
    }

    /// Lists the errors on one line, newest first.
    fn list(&self) -> String {
        output::abridged(&self.errors.iter().rev().map(output::one_line).collect::<Vec<_>>(), "; ")
    }
}

/// Performs the sorted steps: control planes one by one, and workers in batches of up to `size` from one zone. A batch
/// ends before the next begins.
pub(super) async fn run<T>(
    steps: &[(Position, T)],
    size: usize,
    failures: &mut Failures,
    perform: impl AsyncFn(&T) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    for group in steps.chunk_by(|(first, _), (next, _)| first == next) {
        let (position, _) = &group[0];
        if position.is_downgrade && !position.is_worker() {
            // Workers are downgraded before control planes. Stop if any worker was set aside, because it still has the
            // newer version.
            failures.finish().map_err(|error| error.context("a worker would be newer than the control plane"))?;
        }
        for batch in group.chunks(if position.is_worker() { size } else { 1 }) {
            let outcomes = join_all(batch.iter().map(|(_, step)| perform(step))).await;
            failures.add(position.is_worker(), outcomes.into_iter().filter_map(Result::err).collect())?;
        }
    }
    failures.finish()
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn amounts_are_numbers_or_shares_that_round_up() {
        for (text, expected) in [("3", Some(3)), ("0%", Some(0)), ("10%", Some(5)), ("101%", None), ("-1", None)] {
            // The cluster has 41 workers, so 10% is 4.1 and is rounded up to 5.
            assert_eq!(Amount::parse(text).ok().map(|amount| amount.of(41)), expected, "{text}");
        }
    }

    /// Simulates a run. Each letter of `machines` is one machine: `c` is a control plane, and any other letter is a
    /// worker in the zone of that name. A machine with a capital letter fails.
    ///
    /// `size` is the size of a batch of workers, and `allowed` is the number of workers that may fail.
    ///
    /// Returns the batches, separated by spaces, and the run's error message, which is empty on success.
    async fn simulate(machines: &str, size: usize, allowed: usize, is_downgrade: bool) -> (String, String) {
        let step = |name: char| {
            let zone = name.to_ascii_lowercase();
            let stage = if zone == 'c' { Stage::ControlPlanes } else { Stage::UpgradedWorkers };
            (
                Position {
                    rank: Rank { stage, is_leader: false },
                    reboots: true,
                    is_downgrade,
                    zone: zone.to_string(),
                },
                name,
            )
        };
        let log = RefCell::new(String::new());
        let perform = async |name: &char| {
            log.borrow_mut().push(*name);
            // Let all steps of the batch log their letters before the first one logs the separator.
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            log.borrow_mut().push(' ');
            if name.is_uppercase() { Err(anyhow!("{name}")) } else { Ok(()) }
        };
        let steps: Vec<_> = machines.chars().map(step).collect();
        let outcome = run(&steps, size, &mut Failures::allowing(allowed), perform).await;
        let batches = log.borrow().split_whitespace().collect::<Vec<_>>().join(" ");
        (batches, outcome.err().map(|error| error.to_string()).unwrap_or_default())
    }

    #[tokio::test]
    async fn batches_stay_in_a_zone_and_stop_after_too_many_failures() {
        // Each row has the four arguments of `simulate`, followed by the expected batches and error.
        for (machines, size, allowed, is_downgrade, batches, error) in [
            // Control planes go one by one, and zone b does not share a batch with zone a.
            ("ccaaab", 2, 0, false, "c c aa a b", ""),
            // By default the first failure stops the run.
            ("cAaab", 1, 0, false, "c A", "A"),
            // An allowed failure is reported at the end.
            ("cAaab", 2, 1, false, "c Aa a b", "machines that failed and were skipped: 1: A"),
            // The second failure is one too many.
            ("cAaBbb", 2, 1, false, "c Aa Bb", "stopped after 2 machines failed: B; A"),
            // A control plane is never set aside.
            ("Cca", 2, 9, false, "C", "C"),
            // The control plane is not downgraded after a worker's downgrade has failed.
            ("Aac", 2, 1, true, "Aa", "a worker would be newer than the control plane"),
        ] {
            let expected = (batches.to_owned(), error.to_owned());
            assert_eq!(simulate(machines, size, allowed, is_downgrade).await, expected, "{machines}");
        }
    }
}
