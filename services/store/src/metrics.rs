//! Counters and histograms that are updated where things happen. The server renders them with etcd's names.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use daemon::metrics::{Histogram, Page};
use parking_lot::Mutex;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::response_op::Response;

/// A counter that only increases.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    pub fn increment(&self) {
        self.add(1);
    }

    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A histogram of durations in seconds, and their moving average.
#[derive(Debug)]
pub struct Durations(Mutex<(Histogram, Duration)>);

impl Default for Durations {
    /// Creates buckets from 1 ms to 8 s, as in etcd.
    fn default() -> Self {
        Durations(Mutex::new((Histogram::exponential(0.001, 2.0, 14), Duration::ZERO)))
    }
}

impl Durations {
    /// Observes the time since `start`.
    pub fn since(&self, start: Instant) {
        self.observe(start.elapsed());
    }

    fn observe(&self, took: Duration) {
        let (histogram, recent) = &mut *self.0.lock();
        histogram.observe(took.as_secs_f64());
        *recent = (*recent * 15 + took) / 16;
    }

    /// Returns an average in which about the last 16 observations count.
    pub fn recent(&self) -> Duration {
        self.0.lock().1
    }

    /// Adds the histogram to the page.
    pub fn render(&self, page: &mut Page, name: &str) {
        page.histogram(name, &[], &self.0.lock().0);
    }
}

/// All metrics that are collected while running.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Durations of syncs of the Raft log.
    pub syncs: Durations,
    /// Durations of flushes of the database.
    pub flushes: Durations,
    /// Bytes of entries written to the Raft log.
    pub log_bytes: Counter,
    /// Range operations, alone or in transactions.
    pub ranges: Counter,
    /// Put operations, alone or in transactions.
    pub puts: Counter,
    /// Delete operations, alone or in transactions.
    pub deletes: Counter,
    /// Transactions of more than one operation.
    pub txns: Counter,
    /// Proposals that failed for another reason than a rejection.
    pub failed: Counter,
    /// Numbers of opened and closed watch streams.
    pub streams: [Counter; 2],
}

impl Metrics {
    /// Counts the operations of a transaction.
    pub fn txn(&self, response: &pb::TxnResponse) {
        let mut counts = [0; 3];
        operations(response, &mut counts);
        for (counter, count) in [&self.ranges, &self.puts, &self.deletes].into_iter().zip(counts) {
            counter.add(count);
        }
        self.txns.add(u64::from(counts.iter().sum::<u64>() > 1));
    }
}

/// Counts ranges, puts and deletes, including those of nested transactions.
fn operations(response: &pb::TxnResponse, counts: &mut [u64; 3]) {
    for one in &response.responses {
        match &one.response {
            Some(Response::ResponseRange(_)) => counts[0] += 1,
            Some(Response::ResponsePut(_)) => counts[1] += 1,
            Some(Response::ResponseDeleteRange(_)) => counts[2] += 1,
            Some(Response::ResponseTxn(nested)) => operations(nested, counts),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_duration_follows_a_trend_but_not_an_outlier() {
        let durations = Durations::default();
        for (millis, count, expected) in [(800, 1, 40..60), (200, 100, 190..201), (1, 100, 0..2)] {
            (0..count).for_each(|_| durations.observe(Duration::from_millis(millis)));
            assert!(expected.contains(&durations.recent().as_millis()), "{:?}", durations.recent());
        }
    }

    #[test]
    fn txn_metrics_count_executed_operations() {
        let op = |response| pb::ResponseOp { response: Some(response) };
        let put = || op(Response::ResponsePut(pb::PutResponse::default()));
        let txn = |responses| pb::TxnResponse { responses, ..pb::TxnResponse::default() };
        let metrics = Metrics::default();
        metrics.txn(&txn(vec![put()]));
        metrics.txn(&txn(Vec::new()));
        let nested = txn(vec![put(), op(Response::ResponseRange(pb::RangeResponse::default()))]);
        metrics.txn(&txn(vec![op(Response::ResponseTxn(nested))]));
        let counts = [&metrics.ranges, &metrics.puts, &metrics.deletes, &metrics.txns].map(Counter::get);
        assert_eq!(counts, [1, 2, 0, 1]);
    }
}
