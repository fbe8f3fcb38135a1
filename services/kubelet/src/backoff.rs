//! Exponential back-off for container restarts and image pulls. Pure: callers pass times in Unix nanoseconds.

use std::collections::HashMap;
use std::time::Duration;

use daemon::backoff::Backoff;

const SECOND: i64 = 1_000_000_000;
const INITIAL_DELAY: i64 = 10 * SECOND;
const MAX_DELAY: i64 = 300 * SECOND;
/// The first and the longest delay.
pub const DEFAULT_DELAYS: [Duration; 2] =
    [Duration::from_nanos(INITIAL_DELAY.unsigned_abs()), Duration::from_nanos(MAX_DELAY.unsigned_abs())];

#[derive(Clone, Copy, Debug)]
struct Entry {
    failures: u32,
    updated: i64,
}

/// Back-off state by key.
#[derive(Clone, Debug)]
pub struct Backoffs {
    entries: HashMap<String, Entry>,
    backoff: Backoff,
}

impl Default for Backoffs {
    fn default() -> Self {
        Backoffs::new(DEFAULT_DELAYS)
    }
}

impl Backoffs {
    /// Starts at the first delay and doubles it up to the limit, which also caps the first.
    pub fn new([first, limit]: [Duration; 2]) -> Self {
        Backoffs { entries: HashMap::new(), backoff: Backoff::new(first.min(limit), limit) }
    }

    /// Adds no jitter, because the delay is shown to users.
    fn delay(&self, entry: &Entry) -> i64 {
        i64::try_from(self.backoff.after(entry.failures).as_nanos()).unwrap_or(i64::MAX)
    }

    /// Returns the remaining and total delay after a failure at `failed`, or `None` if a retry is allowed. The back-off
    /// expires after twice the default maximum without a failure.
    pub fn remaining(&self, key: &str, failed: i64, now: i64) -> Option<(i64, i64)> {
        let entry = self.entries.get(key).filter(|e| failed - e.updated <= 2 * MAX_DELAY)?;
        let delay = self.delay(entry);
        let left = failed + delay - now;
        (left > 0).then_some((left, delay))
    }

    /// Records a retry after a failure at `failed`, doubling the next delay.
    pub fn next(&mut self, key: &str, failed: i64, now: i64) {
        let before = self.entries.get(key).filter(|entry| failed - entry.updated <= 2 * MAX_DELAY);
        let failures = before.map_or(1, |entry| entry.failures.saturating_add(1));
        self.entries.insert(key.to_owned(), Entry { failures, updated: now });
    }

    /// Returns the time of the key's last back-off update.
    pub fn updated(&self, key: &str) -> Option<i64> {
        self.entries.get(key).map(|e| e.updated)
    }

    pub fn reset(&mut self, key: &str) {
        self.entries.remove(key);
    }
}

/// Returns the current time in Unix nanoseconds.
pub fn now() -> i64 {
    i64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_restart_is_immediate_then_backoff_doubles() {
        let mut backoffs = Backoffs::default();
        let mut now = 1000 * SECOND;
        assert_eq!(backoffs.remaining("c", now, now), None);
        let mut backoff = Vec::new();
        for _ in 0..7 {
            backoffs.next("c", now, now);
            now += SECOND;
            let (left, delay) = backoffs.remaining("c", now, now).unwrap();
            assert_eq!(left, delay);
            backoff.push(delay / SECOND);
            now += delay;
        }
        assert_eq!(backoff, [10, 20, 40, 80, 160, 300, 300]);
    }

    #[test]
    fn max_backoff_is_configurable() {
        let mut backoffs = Backoffs::new([10, 15].map(Duration::from_secs));
        let mut backoff = Vec::new();
        for _ in 0..3 {
            backoffs.next("c", 0, 0);
            backoff.push(backoffs.remaining("c", 0, 0).unwrap().1 / SECOND);
        }
        assert_eq!(backoff, [10, 15, 15]);
    }

    #[test]
    fn backoff_resets_after_stable_run() {
        let mut backoffs = Backoffs::default();
        backoffs.next("c", 0, 0);
        backoffs.next("c", 0, 0);
        let later = 2 * MAX_DELAY + SECOND;
        assert_eq!(backoffs.remaining("c", later, later), None);
        backoffs.next("c", later, later);
        assert_eq!(backoffs.remaining("c", later, later), Some((INITIAL_DELAY, INITIAL_DELAY)));
    }
}
