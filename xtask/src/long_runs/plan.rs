//! Decides from the recorded results which long runs (the tests that are too slow for `cargo verify`) start next, and
//! which ones block a release.

use jiff::{SignedDuration, Timestamp};

use super::record::{Entry, Record};
use super::table::{Mode, Run};

/// How long a successful run (a *pass*) counts for a release.
const MAX_AGE: SignedDuration = SignedDuration::from_hours(14 * 24);
/// A pass that is dated more than this far in the future was recorded with a wrong clock, so its age is unknown.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(1);
/// The pause before a failed run is tried again, if the run takes longer than the whole *budget* (the time that one
/// invocation may spend on runs). Without the pause, a run that hangs would use up the budget of every invocation.
const RETRY_DELAY: SignedDuration = SignedDuration::from_hours(3 * 24);

/// What the record says about a run, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    Failed,
    NeverRun,
    Expired,
    Passed,
}

impl Status {
    pub fn of(last: Option<&Entry>, now: Timestamp) -> Status {
        match last {
            None => Status::NeverRun,
            Some(entry) if !entry.passed => Status::Failed,
            Some(entry) if now.duration_since(entry.finished) > MAX_AGE => Status::Expired,
            Some(entry) if entry.finished.duration_since(now) > MAX_CLOCK_SKEW => Status::Expired,
            Some(_) => Status::Passed,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Status::Failed => "failed",
            Status::NeverRun => "never run",
            Status::Expired => "expired",
            Status::Passed => "passed",
        }
    }
}

/// Sorts runs by their [`Status`], and then the oldest first.
pub fn sort_by_urgency(runs: &mut [Run], record: &Record, now: Timestamp) {
    runs.sort_by_key(|run| {
        let last = record.get(&run.command);
        (Status::of(last, now), last.map(|entry| entry.finished))
    });
}

/// Splits the runs into batches, whose members may run concurrently. The order is kept, so that a run that must be
/// alone never waits for less urgent ones.
pub fn batches(runs: &[Run]) -> impl Iterator<Item = &[Run]> {
    runs.chunk_by(|first, second| first.mode == Mode::Parallel && second.mode == Mode::Parallel)
}

/// Returns whether a run should start when `used` of the time `budget` has passed.
///
/// A run must fit into the remaining time, judging by its last duration. A run that takes longer than the whole
/// budget can never fit. Such a run starts whenever some budget is left, unless it has passed within a week or failed
/// within three days.
pub fn should_start(last: Option<&Entry>, now: Timestamp, used: SignedDuration, budget: SignedDuration) -> bool {
    match last {
        None => used < budget,
        Some(last) if last.duration < budget => used + last.duration < budget,
        Some(last) => {
            let min_interval = if last.passed { MAX_AGE / 2 } else { RETRY_DELAY };
            used < budget && now.duration_since(last.finished) > min_interval
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An arbitrary time.
    const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

    /// Builds the result of a run that finished `days_ago` and took `minutes`.
    fn entry(passed: bool, days_ago: i64, minutes: i64) -> Entry {
        let finished = NOW - SignedDuration::from_hours(24 * days_ago);
        Entry { finished, passed, duration: SignedDuration::from_mins(minutes), commit: String::new() }
    }

    fn commands(runs: &[Run]) -> String {
        runs.iter().map(|run| run.command.as_str()).collect()
    }

    #[test]
    fn failed_runs_come_first_and_recent_passes_last() {
        // Columns: the run's name, its last result, and its status. The rows are in the order of urgency, and the
        // runs are inserted in reverse.
        let expected = [
            ("a", Some(entry(false, 20, 1)), Status::Failed),
            ("b", Some(entry(false, 0, 1)), Status::Failed),
            ("c", None, Status::NeverRun),
            ("d", Some(entry(true, 15, 1)), Status::Expired),
            ("e", Some(entry(true, 14, 1)), Status::Passed),
            ("f", Some(entry(true, 1, 1)), Status::Passed),
        ];
        let mut record = Record::new();
        let mut runs = Vec::new();
        for (run, last, status) in expected {
            assert_eq!(Status::of(last.as_ref(), NOW), status, "{run}");
            record.extend(last.map(|entry| (run.to_owned(), entry)));
            runs.insert(0, Run { command: run.to_owned(), mode: Mode::Alone });
        }
        sort_by_urgency(&mut runs, &record, NOW);
        assert_eq!(commands(&runs), "abcdef");
    }

    #[test]
    fn only_neighbours_that_allow_it_overlap() {
        // A capital letter is a run that must be alone.
        let run = |letter: char| Run {
            command: letter.to_string(),
            mode: if letter.is_uppercase() { Mode::Alone } else { Mode::Parallel },
        };
        let runs: Vec<Run> = "abCDeFghi".chars().map(run).collect();
        assert_eq!(batches(&runs).map(commands).collect::<Vec<_>>(), ["ab", "C", "D", "e", "F", "ghi"]);
    }

    #[test]
    fn a_run_starts_if_it_is_expected_to_end_in_time() {
        // Columns: the last result, the minutes that are used of a budget of 60, and whether the run starts.
        for (last, used, expected) in [
            (None, 59, true),
            (None, 60, false),
            (Some(entry(true, 1, 10)), 49, true),
            (Some(entry(false, 1, 10)), 51, false),
            // The remaining runs take longer than the whole budget. The first has passed within a week, and the second
            // has not.
            (Some(entry(true, 1, 90)), 0, false),
            (Some(entry(true, 8, 90)), 30, true),
            // No budget is left.
            (Some(entry(true, 15, 90)), 60, false),
            // Of the last two runs, the first has failed within three days, and the second longer ago.
            (Some(entry(false, 1, 150)), 0, false),
            (Some(entry(false, 4, 150)), 0, true),
        ] {
            let [used, budget] = [used, 60].map(SignedDuration::from_mins);
            assert_eq!(should_start(last.as_ref(), NOW, used, budget), expected, "{last:?} after {used:#}");
        }
    }
}
