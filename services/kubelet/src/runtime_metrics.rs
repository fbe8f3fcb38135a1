//! Latency and error metrics for CRI calls.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use daemon::metrics::Histogram;
use parking_lot::Mutex;

#[derive(Clone, Debug)]
pub struct OperationMetrics {
    pub errors: u64,
    /// Call latency in seconds.
    pub durations: Histogram,
}

impl Default for OperationMetrics {
    fn default() -> Self {
        OperationMetrics { errors: 0, durations: Histogram::exponential(0.005, 2.5, 14) }
    }
}

/// Metrics keyed by upstream's operation names.
#[derive(Debug, Default)]
pub struct RuntimeMetrics(Mutex<BTreeMap<&'static str, OperationMetrics>>);

impl RuntimeMetrics {
    /// Awaits a call and records its latency and result.
    pub async fn count<T, E>(&self, operation: &'static str, call: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let start = Instant::now();
        let outcome = call.await;
        self.add(operation, start.elapsed(), outcome.is_err());
        outcome
    }

    pub fn add(&self, operation: &'static str, time: Duration, failed: bool) {
        let mut all = self.0.lock();
        let calls = all.entry(operation).or_default();
        calls.errors += u64::from(failed);
        calls.durations.observe(time.as_secs_f64());
    }

    pub fn all(&self) -> BTreeMap<&'static str, OperationMetrics> {
        self.0.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_latency_is_recorded() {
        let metrics = RuntimeMetrics::default();
        metrics.add("version", Duration::from_millis(6), false);
        metrics.add("version", Duration::from_millis(1), true);
        let calls = &metrics.all()["version"];
        assert_eq!((calls.durations.count(), calls.errors), (2, 1));
    }
}
