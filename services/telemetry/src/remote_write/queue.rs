//! Sends the pending requests (the *backlog*) to one Prometheus remote write receiver, oldest first, with retries.
//!
//! Each request, called a *batch*, holds samples of a single scrape. That has three benefits:
//!
//! - Old samples never share a request with fresh ones.
//! - A series has only one sample in a request, so the request is safe to repeat.
//! - If the receiver rejects the samples of one target, no other target loses samples.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use daemon::task::blocking;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::backlog::{Backlog, Batch};
use crate::receiver::{Receiver, SendError};

/// The headers of protocol version 1.0, which calls itself "0.1.0" in its header. Version 2.0 is not used, because
/// older receivers respond to it with success, but store nothing.
const HEADERS: &[(&str, &str)] = &[
    ("content-type", "application/x-protobuf"),
    ("content-encoding", "snappy"),
    ("x-prometheus-remote-write-version", "0.1.0"),
];
/// The maximum number of concurrent requests.
const MAX_CONCURRENT_REQUESTS: usize = 4;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The counters and the state of a queue. `sent`, `refused` and `retried` count samples.
#[derive(Debug, Clone, Default)]
pub struct QueueStats {
    pub sent: u64,
    pub sent_bytes: u64,
    pub refused: u64,
    pub retried: u64,
    /// The latest timestamp that the receiver has accepted.
    pub highest_time: i64,
    /// True if the last request has failed with a retryable error.
    is_down: bool,
    /// The time of the last warning about refused samples.
    warned: Option<Instant>,
}

pub struct Queue {
    pub receiver: Mutex<Receiver>,
    pub backlog: Mutex<Backlog>,
    pub stats: Mutex<QueueStats>,
    pushed: Notify,
}

impl Queue {
    pub fn open(receiver: Receiver, directory: &Path, limit: u64) -> Queue {
        let backlog = Mutex::new(Backlog::open(directory, limit));
        Queue { receiver: Mutex::new(receiver), backlog, stats: Mutex::default(), pushed: Notify::new() }
    }

    pub fn push(&self, batches: &[Batch]) {
        let is_down = self.stats.lock().is_down;
        let mut backlog = self.backlog.lock();
        for batch in batches {
            backlog.push(batch.clone(), is_down);
        }
        self.pushed.notify_one();
    }

    pub async fn run(self: Arc<Self>) {
        let mut backoff = BACKOFF;
        // The numbers of batches that are done, but cannot be removed yet because an earlier one must be retried.
        let mut finished: Vec<u64> = Vec::new();
        // All batches up to this number are done, and are removed in the next iteration.
        let mut acknowledged = None;
        loop {
            let queue = Arc::clone(&self);
            // The window holds the oldest batches that can be sent concurrently.
            let mut window = blocking(move || queue.advance(acknowledged)).await;
            window.truncate(concurrent_prefix_len(&window));
            // Forget the finished batches that have left the backlog.
            finished.retain(|number| window.first().is_some_and(|first| *number >= first.number));
            if window.is_empty() {
                acknowledged = None;
                self.pushed.notified().await;
                continue;
            }
            // While the receiver is down, probe it with a single request.
            let concurrency = if self.stats.lock().is_down { 1 } else { MAX_CONCURRENT_REQUESTS };
            let unfinished = window.iter().filter(|batch| !finished.contains(&batch.number)).take(concurrency);
            let attempts: Vec<_> = unfinished.map(|batch| self.send(batch)).collect();
            // The longest delay that a failed request has asked for, or `None` if no request must be retried.
            let mut pause: Option<Duration> = None;
            for outcome in join_all(attempts).await {
                match outcome {
                    Ok(number) => finished.push(number),
                    Err(after) => pause = Some(after.max(pause.unwrap_or(Duration::ZERO))),
                }
            }
            acknowledged =
                window.iter().map(|batch| batch.number).take_while(|number| finished.contains(number)).last();
            match pause {
                Some(after) => tokio::time::sleep(after.max(backoff.next_delay())).await,
                None => backoff.reset(),
            }
        }
    }

    /// Removes the batches up to the number `acknowledged`, and returns the next batches. This does blocking I/O.
    fn advance(&self, acknowledged: Option<u64>) -> Vec<Batch> {
        let is_down = self.stats.lock().is_down;
        let mut backlog = self.backlog.lock();
        if let Some(number) = acknowledged {
            backlog.acknowledge(number);
        }
        if is_down {
            // Move the batches from memory to disk, because they may have to wait for a long time.
            backlog.spill();
        }
        backlog.oldest(MAX_CONCURRENT_REQUESTS)
    }

    /// Sends a batch once. Returns its number if it was accepted or rejected for good. If it must be retried, the error
    /// is the delay that the receiver has asked for, or zero.
    async fn send(&self, batch: &Batch) -> Result<u64, Duration> {
        let receiver = self.receiver.lock().clone();
        let outcome = receiver.post("", HEADERS, batch.body.clone()).await;
        let url = receiver.url();
        let samples = u64::from(batch.samples);
        let mut stats = self.stats.lock();
        let was_down = stats.is_down;
        stats.is_down = matches!(outcome, Err(SendError::Retryable { .. }));
        if was_down && !stats.is_down {
            tracing::info!(url, "remote write: the receiver answers again");
        }
        match outcome {
            Ok(_) => {
                stats.sent += samples;
                stats.sent_bytes += batch.body.len() as u64;
                stats.highest_time = stats.highest_time.max(batch.time);
            }
            Err(SendError::Retryable { reason, after }) => {
                stats.retried += samples;
                if !was_down {
                    tracing::warn!(url, "remote write: {reason}; samples wait on disk");
                }
                return Err(after.unwrap_or_default());
            }
            Err(error @ SendError::Rejected { .. }) => {
                stats.refused += samples;
                if stats.warned.is_none_or(|warned| warned.elapsed() >= WARNING_INTERVAL) {
                    stats.warned = Some(Instant::now());
                    tracing::warn!(url, total = stats.refused, "remote write: samples were refused: {error}");
                }
            }
        }
        Ok(batch.number)
    }
}

/// Returns how many batches from the front can be sent concurrently. Two scrapes of the same target must be sent one
/// after the other, because receivers reject samples that arrive out of order.
fn concurrent_prefix_len(batches: &[Batch]) -> usize {
    for (index, batch) in batches.iter().enumerate() {
        if batches[..index].iter().any(|earlier| earlier.target == batch.target && earlier.time != batch.time) {
            return index;
        }
    }
    batches.len()
}
