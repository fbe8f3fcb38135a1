//! The rate at which each namespace may be written, for the plugin NamespaceBudget: the generic cell rate algorithm.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time by which a namespace may run ahead of its rate.
const BURST: Duration = Duration::from_secs(16);
/// Limits the debt, so that a raised budget soon takes effect.
const MAX_DELAY: Duration = Duration::from_secs(50);

/// The time at which each namespace will have paid for its writes.
#[derive(Debug, Default)]
pub struct WriteRates(Mutex<HashMap<String, Instant>>);

impl WriteRates {
    /// Counts a write, whose `cost` is its weight divided by the rate. The error is the time to wait.
    pub fn try_acquire(&self, namespace: &str, cost: Duration, now: Instant) -> Result<(), Duration> {
        let delay = self.delay(namespace, now);
        if !delay.is_zero() {
            return Err(delay);
        }
        self.charge(namespace, cost, now);
        Ok(())
    }

    /// The time until the namespace may be written again.
    pub fn delay(&self, namespace: &str, now: Instant) -> Duration {
        self.0.lock().get(namespace).map_or(Duration::ZERO, |paid| paid.saturating_duration_since(now + BURST))
    }

    pub fn charge(&self, namespace: &str, cost: Duration, now: Instant) {
        let mut all = self.0.lock();
        if !all.contains_key(namespace) {
            all.retain(|_, paid| *paid > now);
        }
        let paid = all.entry(namespace.to_owned()).or_insert(now);
        *paid = (now.max(*paid) + cost).min(now + BURST + MAX_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_waits_after_its_burst_and_saves_nothing_up() {
        let rates = WriteRates::default();
        let start = Instant::now();
        for (second, namespace, cost, expected) in [
            (0, "a", 10, Ok(())),
            (0, "a", 10, Ok(())),
            (1, "a", 1, Err(3)),
            (1, "b", 1, Ok(())),
            (4, "a", 1, Ok(())),
            (900, "a", 20, Ok(())),
            (900, "a", 1, Err(4)),
            (900, "b", 9000, Ok(())),
            (900, "b", 1, Err(50)),
        ] {
            let found = rates.try_acquire(namespace, Duration::from_secs(cost), start + Duration::from_secs(second));
            assert_eq!(found.map_err(|wait| wait.as_secs()), expected, "{namespace} at {second}");
        }
    }
}
