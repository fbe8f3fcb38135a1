//! Runs system calls that may block for ever, such as those on a network volume whose server is gone.
//!
//! Each call gets a thread of its own, which is abandoned when the machine no longer gets any data written. A blocked
//! thread does not hold up reboot(2).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use crate::console::Console;

/// How long to wait for a volume while the amount of unwritten data does not fall. It may take longer in total.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How often that amount is read, since the kernel has no event for it.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The time that a call gets before the next one starts. It keeps the calls in order unless one of them blocks.
const HEAD_START: Duration = Duration::from_millis(250);

type Work = fn(&Path) -> linux::Result<()>;

/// Calls `work` for each path. Returns the calls that fail or stall for `stall_timeout`, and reports them on the
/// console.
pub fn for_each(paths: Vec<PathBuf>, work: Work, stall_timeout: Duration, console: &mut Console) -> Problems {
    let problems = run_all(paths, work, unwritten_kib, stall_timeout);
    problems.errors.iter().for_each(|error| console.line(&error.to_string()));
    for path in &problems.abandoned {
        console.line(&format!("{} does not respond; any unwritten data is lost", path.display()));
    }
    problems
}

#[derive(Debug, Default)]
pub struct Problems {
    pub errors: Vec<linux::Error>,
    pub abandoned: Vec<PathBuf>,
}

struct Call {
    path: PathBuf,
    outcome: Receiver<linux::Result<()>>,
}

impl Call {
    fn start(path: PathBuf, work: Work) -> Call {
        let (sender, outcome) = mpsc::channel();
        let run = {
            let path = path.clone();
            move || drop(sender.send(work(&path)))
        };
        // Without a thread, it is better to risk blocking than to leave data unwritten.
        if std::thread::Builder::new().spawn(run.clone()).is_err() {
            run();
        }
        Call { path, outcome }
    }

    /// Returns false if the call is still running after `timeout`.
    fn has_ended(&self, timeout: Duration, errors: &mut Vec<linux::Error>) -> bool {
        match self.outcome.recv_timeout(timeout) {
            Ok(outcome) => errors.extend(outcome.err()),
            Err(RecvTimeoutError::Disconnected) => {}
            Err(RecvTimeoutError::Timeout) => return false,
        }
        true
    }
}

/// Waits for as long as `unwritten` keeps reaching new lows.
fn run_all(paths: Vec<PathBuf>, work: Work, mut unwritten: impl FnMut() -> u64, timeout: Duration) -> Problems {
    let mut problems = Problems::default();
    let calls = paths.into_iter().map(|path| Call::start(path, work));
    let running: Vec<Call> = calls.filter(|call| !call.has_ended(HEAD_START, &mut problems.errors)).collect();
    let (mut lowest, mut last_progress) = (u64::MAX, Instant::now());
    for call in running {
        loop {
            let left = timeout.saturating_sub(last_progress.elapsed());
            if call.has_ended(left.min(PROGRESS_INTERVAL), &mut problems.errors) {
                break;
            }
            let amount = unwritten();
            if amount < lowest {
                (lowest, last_progress) = (amount, Instant::now());
            } else if left.is_zero() {
                problems.abandoned.push(call.path);
                break;
            }
        }
    }
    problems
}

/// Returns the size of the pages that wait to be written or are being written, on all file systems.
fn unwritten_kib() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let values = text.lines().filter_map(|line| line.strip_prefix("Dirty:").or(line.strip_prefix("Writeback:")));
    values.filter_map(|value| value.split_whitespace().next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes as many milliseconds as the path says.
    fn sleep(path: &Path) -> linux::Result<()> {
        std::thread::sleep(Duration::from_millis(path.to_str().unwrap().parse().unwrap()));
        Ok(())
    }

    #[test]
    fn only_blocked_calls_are_abandoned() {
        let paths = ["600000", "0", "600001"].map(PathBuf::from).into();
        let problems = run_all(paths, sleep, || 7, Duration::from_secs(1));
        assert_eq!(problems.abandoned, ["600000", "600001"].map(PathBuf::from));
        assert!(problems.errors.is_empty(), "{problems:?}");
    }

    #[test]
    fn a_slow_disk_gets_the_time_that_it_needs() {
        let mut amounts = (0..u64::MAX).rev();
        let problems = run_all(vec!["1000".into()], sleep, || amounts.next().unwrap(), Duration::from_millis(50));
        assert!(problems.errors.is_empty() && problems.abandoned.is_empty(), "{problems:?}");
    }
}
