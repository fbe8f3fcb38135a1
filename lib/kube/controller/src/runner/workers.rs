//! The workers of a controller. Each takes a key from the queue, reconciles it, and schedules its next attempt.

use std::future::poll_fn;
use std::time::Duration;

use daemon::backoff::{Backoff, cooldown_after};
use daemon::clock::thread_time;
use daemon::task;
use futures_util::future::{BoxFuture, join_all};
use tracing::{debug, warn};

use super::Action;
use super::timers::Timers;
use crate::metrics::{ControllerMetrics, ReconcileResult};
use crate::{Error, Key, WorkQueue};

/// After a reconciliation that took this much CPU time, its key is held back for a while. Reconciling a large DaemonSet
/// reads all its pods, so without that pause every change of a single pod would read all the pods again.
const COOLDOWN_THRESHOLD: Duration = Duration::from_millis(2);

/// A reconcile function whose type has been erased.
pub(super) type Reconcile<'a, K> = dyn Fn(K) -> BoxFuture<'a, Result<Action, Error>> + Sync + 'a;

pub(super) struct Workers<'r, 'a, K> {
    pub controller: &'static str,
    pub queue: WorkQueue<K>,
    pub backoff: Backoff,
    /// Whether a key is held back after a reconciliation that took at least [`COOLDOWN_THRESHOLD`].
    pub has_cooldown: bool,
    pub reconcile: &'r Reconcile<'a, K>,
    pub timers: Timers<K>,
    pub metrics: ControllerMetrics,
}

impl<K: Key> Workers<'_, '_, K> {
    /// Runs `count` workers until the queue is closed and empty.
    pub async fn run(&self, count: usize) {
        join_all((0..count).map(|_| self.work())).await;
    }

    async fn work(&self) {
        while let Some(key) = self.queue.next().await {
            // Yield explicitly, because a reconciliation that finds nothing to do never yields by itself. Thousands of
            // those in a row would hold up everything else that shares this task or thread, such as the other workers
            // and the renewal of the leader's Lease.
            tokio::task::yield_now().await;
            let (result, cpu_time) = measure_cpu_time((self.reconcile)(key.clone())).await;
            self.schedule_next_attempt(&key, result);
            if self.has_cooldown && cpu_time >= COOLDOWN_THRESHOLD {
                // Until the key is marked as done, the queue collects its events without handing it out.
                let queue = self.queue.clone();
                tokio::spawn(task::isolated(async move {
                    tokio::time::sleep(cooldown_after(cpu_time)).await;
                    queue.done(&key);
                }));
            } else {
                self.queue.done(&key);
            }
        }
    }

    fn schedule_next_attempt(&self, key: &K, result: Result<Action, Error>) {
        let controller = self.controller;
        match result {
            Ok(Action::AwaitChange) => {
                self.metrics.record(ReconcileResult::Success);
                self.queue.forget(key);
                self.timers.cancel(key);
            }
            Ok(Action::Requeue(delay)) => {
                self.metrics.record(ReconcileResult::RequeueAfter);
                self.queue.forget(key);
                self.timers.requeue(key, delay);
            }
            Err(error) if error.is_namespace_terminating() => {
                debug!(controller, %key, %error, "namespace is terminating, dropping key");
                self.metrics.record(ReconcileResult::Error);
                self.queue.forget(key);
                self.timers.cancel(key);
            }
            Err(error) => {
                // A conflict only means that the object has changed since it was read, so it is not worth a warning.
                if error.is_conflict() {
                    debug!(controller, %key, %error, "sync failed, requeuing");
                } else {
                    warn!(controller, %key, error = %daemon::chain(&error), "sync failed, requeuing");
                }
                self.metrics.record(ReconcileResult::Error);
                // As in client-go, the delay has no jitter, because keys fail independently.
                let failures = self.queue.record_failure(key);
                self.timers.retry(key, self.backoff.after(failures));
            }
        }
    }
}

/// Awaits `work`, and also returns the CPU time that polling it has taken.
async fn measure_cpu_time<T>(mut work: BoxFuture<'_, T>) -> (T, Duration) {
    let mut cpu_time = Duration::ZERO;
    let output = poll_fn(|context| {
        let before = thread_time();
        let step = work.as_mut().poll(context);
        cpu_time += thread_time().saturating_sub(before);
        step
    })
    .await;
    (output, cpu_time)
}
