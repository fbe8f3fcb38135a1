//! Limits the CPU time that one namespace's regular expressions may use in the gateway, with a leaky bucket.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A namespace gets 1/`SHARE` of the time.
const SHARE: u32 = 4;
/// The CPU time that a namespace may use in one burst.
const BURST: Duration = Duration::from_millis(50);

/// The error for a search that was skipped because it would take too long, or its namespace has used up its time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overloaded;

/// One namespace's leaky bucket, stored as the time at which the bucket will be empty. Each search postpones that time
/// by the search's duration multiplied by `SHARE`.
#[derive(Debug, Default)]
pub(super) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    pub(super) fn has_capacity(&self, now: Instant) -> bool {
        let empty_at = *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        empty_at.is_none_or(|empty_at| empty_at <= now + BURST * SHARE)
    }

    pub(super) fn charge(&self, started: Instant, spent: Duration) {
        let mut empty_at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *empty_at = Some(empty_at.unwrap_or(started).max(started) + spent * SHARE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_gets_its_burst_and_a_quarter_of_the_time() {
        let throttle = Throttle::default();
        let start = Instant::now();
        let search = Duration::from_millis(1);
        let mut admitted = 0;
        for step in 0..1000 {
            let now = start + search * step;
            if throttle.has_capacity(now) {
                throttle.charge(now, search);
                admitted += 1;
            }
        }
        // Of 1,000 searches of 1 ms in one second, the burst admits 50 and the share admits 250.
        assert_eq!(admitted, 300);
    }
}
