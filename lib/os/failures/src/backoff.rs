//! Exponential back-off with jitter. All retries use it, to avoid a thundering herd when many machines fail at once, as
//! after a power cut.

use std::time::Duration;

/// The default maximum jitter, as a fraction of the delay.
const JITTER: f64 = 0.5;

/// A delay that doubles with each consecutive failure, plus random jitter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Backoff {
    first: Duration,
    limit: Duration,
    jitter: f64,
    failures: u32,
}

impl Backoff {
    /// Doubles from `first` up to `limit`, before jitter.
    ///
    /// # Panics
    /// If `first` is zero or exceeds `limit`. In a constant this is a compile error.
    pub const fn new(first: Duration, limit: Duration) -> Self {
        assert!(!first.is_zero(), "without a delay, retries are a busy loop");
        assert!(first.as_nanos() <= limit.as_nanos(), "the first delay is beyond the limit");
        Backoff { first, limit, jitter: JITTER, failures: 0 }
    }

    /// Sets the maximum jitter as a fraction of the delay; 0 disables it.
    ///
    /// # Panics
    /// If `factor` is negative or NaN. In a constant this is a compile error.
    pub const fn jitter(self, factor: f64) -> Self {
        assert!(factor >= 0.0, "jitter must not be negative");
        Backoff { jitter: factor, ..self }
    }

    /// Records a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        jitter(self.after(self.failures), self.jitter)
    }

    /// Returns the delay after this many consecutive failures, without jitter.
    pub fn after(&self, failures: u32) -> Duration {
        self.first.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(self.limit)
    }

    /// Sleeps until the next retry if the last attempt failed. After a success, resets the backoff and never completes.
    ///
    /// This is meant as one branch of a `select!` whose other branches wait for events that trigger an attempt anyway.
    pub async fn wait_after(&mut self, succeeded: bool) {
        if succeeded {
            self.reset();
            std::future::pending().await
        } else {
            tokio::time::sleep(self.next_delay()).await;
        }
    }

    /// Returns to the initial delay, after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

impl Default for Backoff {
    /// Doubles from 100 ms to 5 s, which recovers quickly from a peer's restart without overloading a peer that stays
    /// down.
    fn default() -> Self {
        const { Backoff::new(Duration::from_millis(100), Duration::from_secs(5)) }
    }
}

/// Returns how long to pause after recurring work that took `cost`, so that the work uses at most a tenth of the time.
/// The pause is capped at 5 s.
pub fn cooldown_after(cost: Duration) -> Duration {
    // One part of work and nine parts of pause.
    cost.saturating_mul(9).min(Duration::from_secs(5))
}

/// Adds a random duration of at most `factor * delay`.
pub fn jitter(delay: Duration, factor: f64) -> Duration {
    lengthen(delay, factor * rand::random::<f64>())
}

fn lengthen(delay: Duration, by: f64) -> Duration {
    let more = Duration::try_from_secs_f64(delay.as_secs_f64() * by).unwrap_or(Duration::MAX);
    delay.saturating_add(more)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn doubles_up_to_the_limit_and_resets() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5)).jitter(0.0);
        let delays: Vec<u64> = (0..4).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(delays, [1, 2, 4, 5]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_secs(1));
    }

    #[test]
    fn invalid_parameters_are_rejected() {
        let second = Duration::from_secs(1);
        for (first, limit, factor) in [
            (Duration::ZERO, second, 0.5),
            (2 * second, second, 0.5),
            (second, second, -0.5),
            (second, second, f64::NAN),
        ] {
            let made = std::panic::catch_unwind(|| Backoff::new(first, limit).jitter(factor));
            assert!(made.is_err(), "{first:?} {limit:?} {factor}");
        }
    }

    proptest! {
        #[test]
        fn delays_stay_within_their_jitter(first in 1_u64..10_000, more in 0_u64..1_000_000, factor in 0.0..2.0) {
            let limit = Duration::from_millis(first + more);
            let first = Duration::from_millis(first);
            let mut backoff = Backoff::new(first, limit).jitter(factor);
            let mut exact = first;
            for failures in 1..40 {
                prop_assert_eq!(backoff.after(failures), exact);
                let delay = backoff.next_delay();
                // The extra microsecond allows for floating-point rounding.
                prop_assert!(exact <= delay && delay <= exact.mul_f64(1.0 + factor) + Duration::from_nanos(1000));
                exact = (exact * 2).min(limit);
            }
        }
    }

    #[test]
    fn jitter_desynchronizes_machines() {
        let delays: std::collections::BTreeSet<Duration> = (0..100).map(|_| Backoff::default().next_delay()).collect();
        assert!(delays.len() > 90, "{delays:?}");
    }
}
