//! The controller loop: informer events enqueue keys, and a few workers sync them.

use std::collections::HashMap;
use std::fmt::Display;
use std::future::Future;
use std::hash::Hash;
use std::sync::OnceLock;
use std::time::Duration;

use client::{Change, Informer, WorkQueue};
use daemon::task;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tracing::{debug, warn};

use crate::error::Error;
use crate::metrics;

/// The result of a successful sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Wait for the next change.
    Done,
    /// Requeue after this delay. Use it for deadlines, not for polling.
    After(Duration),
}

/// Worker counts by queue name, from the `--concurrent-*` flags. Set once, before any controller starts.
static CONCURRENCY: OnceLock<HashMap<&'static str, usize>> = OnceLock::new();

pub fn set_concurrency(by_queue: HashMap<&'static str, usize>) {
    // A second run in the same process, as in tests, keeps the first one's numbers.
    let _ = CONCURRENCY.set(by_queue);
}

/// Spawns a task that calls `handler` for all cached objects and for every later change.
pub fn on_change(informer: &Informer, mut handler: impl FnMut(Change) + Send + 'static) {
    let mut changes = informer.subscribe();
    tokio::spawn(task::finite("event handler", async move {
        while let Some(change) = changes.recv().await {
            handler(change);
        }
    }));
}

/// One requeue timer per key. A new timer replaces the old one, so that frequent syncs do not accumulate timers.
struct Deadlines<K> {
    queue: WorkQueue<K>,
    timers: Mutex<HashMap<K, AbortHandle>>,
}

impl<K: Clone + Eq + Hash + Display + Send + 'static> Deadlines<K> {
    fn set(&self, key: &K, next: Next) {
        let mut timers = self.timers.lock();
        if let Some(timer) = timers.remove(key) {
            timer.abort();
        }
        if let Next::After(delay) = next {
            timers.insert(key.clone(), self.queue.add_after(key.clone(), delay));
        }
    }
}

/// Runs `workers` syncs concurrently, unless a flag overrides that number. Syncs of the same key are serialized, and
/// failed ones are retried with exponential backoff.
pub async fn run<K, F, Fut>(controller: &'static str, queue: WorkQueue<K>, workers: usize, sync: F)
where
    K: Clone + Eq + Hash + Display + Send + 'static,
    F: Fn(K) -> Fut,
    Fut: Future<Output = Result<Next, Error>>,
{
    let workers = CONCURRENCY.get().and_then(|by_queue| by_queue.get(controller)).copied().unwrap_or(workers);
    metrics::watch(controller, &queue);
    let deadlines = Deadlines { queue: queue.clone(), timers: Mutex::default() };
    let work = async || {
        while let Some(key) = queue.next().await {
            match sync(key.clone()).await {
                Ok(next) => {
                    queue.forget(&key);
                    deadlines.set(&key, next);
                }
                Err(error) if error.is_namespace_terminating() => {
                    debug!(controller, %key, %error, "namespace is terminating, dropping key");
                    queue.forget(&key);
                    deadlines.set(&key, Next::Done);
                }
                Err(error) => {
                    if error.is_conflict() {
                        debug!(controller, %key, %error, "sync failed, requeuing");
                    } else {
                        warn!(controller, %key, %error, "sync failed, requeuing");
                    }
                    queue.add_rate_limited(key.clone());
                }
            }
            queue.done(&key);
        }
    };
    join_all((0..workers).map(|_| work())).await;
}
