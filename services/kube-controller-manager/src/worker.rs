//! The controller loop: informer events enqueue keys, and a few workers sync them.

use std::collections::HashMap;
use std::fmt::Display;
use std::future::{Future, poll_fn};
use std::hash::Hash;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::Duration;

use apimachinery::meta;
use controller::{Change, Changes, Informer, WorkQueue};
use daemon::backoff::cooldown_after;
use daemon::clock::thread_time;
use daemon::task;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tracing::{debug, warn};

use crate::error::Error;
use crate::metrics;

/// After a sync that took this much processor time, its key rests. A sync reads all pods of its object, so without a
/// rest each change of one pod of a large DaemonSet or Service would cost as much as all of them.
const COSTLY: Duration = Duration::from_millis(2);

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
pub fn on_change(informer: &Informer, handler: impl FnMut(Change) + Send + 'static) {
    handle(informer.subscribe(), Box::new(handler));
}

/// Like [`on_change`], without the cached objects. It is for dependents, whose owners are all synced at the start
/// anyway. Each of 150,000 pods would otherwise make its owner read all its pods again.
pub fn on_later_change(informer: &Informer, handler: impl FnMut(Change) + Send + 'static) {
    handle(informer.subscribe_from_now(), Box::new(handler));
}

/// Like [`on_later_change`], for a controller's own kind, whose cache must have synced. The cached objects are enqueued
/// with low priority, unless their spec is new: in a large cluster, the first sync of all takes long.
pub fn on_own_change(
    informer: &Informer,
    queue: &WorkQueue<String>,
    mut handler: impl FnMut(&Change) + Send + 'static,
) {
    let to = queue.clone();
    on_later_change(informer, move |change| {
        handler(&change);
        to.add(meta::key(change.object()));
    });
    for object in informer.iter() {
        // A Job has no observed generation, and a Service has neither.
        let is_finished = object["status"].get("completionTime").is_some();
        match is_finished || object["metadata"]["generation"] == object["status"]["observedGeneration"] {
            true => queue.add_with_low_priority(meta::key(&object)),
            false => queue.add(meta::key(&object)),
        }
    }
}

fn handle(mut changes: Changes, mut handler: Box<dyn FnMut(Change) + Send>) {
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
    F: Fn(K) -> Fut + Sync,
    Fut: Future<Output = Result<Next, Error>> + Send,
{
    run_boxed(controller, queue, workers, &|key| Box::pin(sync(key))).await;
}

/// The loop of [`run`], which is compiled once for each type of key instead of once for each controller.
async fn run_boxed<'a, K: Clone + Eq + Hash + Display + Send + 'static>(
    controller: &'static str,
    queue: WorkQueue<K>,
    workers: usize,
    sync: &(dyn Fn(K) -> BoxFuture<'a, Result<Next, Error>> + Sync),
) {
    let workers = CONCURRENCY.get().and_then(|by_queue| by_queue.get(controller)).copied().unwrap_or(workers);
    metrics::watch(controller, &queue);
    let deadlines = Deadlines { queue: queue.clone(), timers: Mutex::default() };
    let work = async || {
        while let Some(key) = queue.next().await {
            // A sync that finds nothing to do never waits. Thousands in a row would hold up this controller's other
            // workers, which share the task, and the renewal of the leader's Lease.
            tokio::task::yield_now().await;
            let (outcome, cost) = with_processor_time(sync(key.clone())).await;
            match outcome {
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
            if cost < COSTLY {
                queue.done(&key);
                continue;
            }
            let queue = queue.clone();
            tokio::spawn(task::isolated(async move {
                tokio::time::sleep(cooldown_after(cost)).await;
                queue.done(&key);
            }));
        }
    };
    join_all((0..workers).map(|_| work())).await;
}

async fn with_processor_time<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let (mut work, mut used) = (pin!(work), Duration::ZERO);
    let output = poll_fn(|context| {
        let before = thread_time();
        let step = work.as_mut().poll(context);
        used += thread_time().saturating_sub(before);
        step
    });
    (output.await, used)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU32;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[tokio::test]
    async fn a_sync_that_waits_ends_before_a_backlog_of_idle_ones() {
        const BACKLOG: u32 = 1000;
        let (queue, idle, overtaken_by) = (WorkQueue::new(), AtomicU32::new(0), AtomicU32::new(BACKLOG));
        (0..=BACKLOG).for_each(|key| queue.add(key));
        queue.close();
        let sync = async |key| {
            if key == 0 {
                tokio::spawn(async {}).await.unwrap();
                overtaken_by.store(idle.load(Relaxed), Relaxed);
            }
            idle.fetch_add(1, Relaxed);
            Ok(Next::Done)
        };
        run("backlog", queue, 2, sync).await;
        assert!(overtaken_by.load(Relaxed) < BACKLOG / 10, "{}", overtaken_by.load(Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn changes_of_a_costly_key_are_synced_together() {
        let (queue, syncs) = (WorkQueue::new(), AtomicU32::new(0));
        let sync = async |_: &str| {
            let end = thread_time() + Duration::from_millis(20);
            while thread_time() < end {}
            syncs.fetch_add(1, Relaxed);
            Ok(Next::Done)
        };
        let changes = async {
            for _ in 0..100 {
                queue.add("large");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            tokio::time::sleep(2 * cooldown_after(Duration::MAX)).await;
            queue.close();
        };
        tokio::join!(run("test", queue.clone(), 1, sync), changes);
        assert_eq!(syncs.load(Relaxed), 2, "the first change at once, and all others after the rest");
    }
}
