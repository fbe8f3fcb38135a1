//! A work queue like client-go's: it deduplicates keys, and gives a key to one worker at a time.
//!
//! Unlike client-go's, it is fair to tenants. Each namespace has its own FIFO queue (a *lane*), and workers take keys
//! from the lanes in round-robin order, so that the backlog of one namespace does not delay the others.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use daemon::metrics::Histogram;
use daemon::task;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// The lane that keys of low priority share. No namespace has this name.
const LOW_PRIORITY: &str = "/";

/// A cloneable queue; clones share the content.
pub struct WorkQueue<K>(Arc<Inner<K>>);

struct Inner<K> {
    state: Mutex<State<K>>,
    wake: Notify,
}

struct State<K> {
    ready: RoundRobin<K>,
    /// The keys that need work, each with the time at which it was added. These are the keys in `ready`, plus the keys
    /// that must run again once their worker is done.
    dirty: HashMap<K, Instant>,
    /// The dirty keys that are queued only in the low-priority lane. When such a key is promoted to its namespace's
    /// lane, a stale entry stays behind, which `pop_ready` skips.
    low_priority: HashSet<K>,
    /// Keys that are being processed, with their start times.
    running: HashMap<K, Instant>,
    failures: HashMap<K, u32>,
    closed: bool,
    adds: u64,
    retries: u64,
    waited: Histogram,
    worked: Histogram,
}

impl<K: Clone + Eq + Hash + fmt::Display> State<K> {
    /// Marks a key as needing work. Returns true if the caller must now push it to `ready`. That is not the case if the
    /// queue is closed, the key is already dirty, or a worker is processing it (`done` pushes it afterwards).
    fn mark_dirty(&mut self, key: &K) -> bool {
        if self.closed || self.dirty.contains_key(key) {
            return false;
        }
        self.dirty.insert(key.clone(), Instant::now());
        self.adds += 1;
        !self.running.contains_key(key)
    }

    /// Takes the next key, skipping stale entries of keys that have been processed or are being processed.
    fn pop_ready(&mut self) -> Option<K> {
        while let Some(key) = self.ready.pop_front() {
            if self.dirty.contains_key(&key) && !self.running.contains_key(&key) {
                self.low_priority.remove(&key);
                return Some(key);
            }
        }
        None
    }
}

/// One queue for each namespace, which is the part of a key before its first slash.
struct RoundRobin<K> {
    lanes: HashMap<String, VecDeque<K>>,
    /// The namespaces that have keys, in the order in which they are served next.
    rotation: VecDeque<String>,
}

impl<K: fmt::Display> RoundRobin<K> {
    fn push_back(&mut self, key: K) {
        let mut namespace = key.to_string();
        namespace.truncate(namespace.find('/').unwrap_or(0));
        self.push_to(namespace, key);
    }

    fn push_to(&mut self, namespace: String, key: K) {
        if !self.lanes.contains_key(&namespace) {
            self.rotation.push_back(namespace.clone());
        }
        self.lanes.entry(namespace).or_default().push_back(key);
    }

    fn pop_front(&mut self) -> Option<K> {
        let namespace = self.rotation.pop_front()?;
        let lane = self.lanes.get_mut(&namespace)?;
        let key = lane.pop_front();
        if lane.is_empty() {
            self.lanes.remove(&namespace);
        } else {
            self.rotation.push_back(namespace);
        }
        key
    }
}

/// The values of client-go's `workqueue_*` metrics.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Keys that wait for a worker.
    pub depth: usize,
    /// Number of adds, excluding duplicates.
    pub adds: u64,
    /// Number of delayed adds.
    pub retries: u64,
    /// Seconds that keys spent in the queue.
    pub queue_duration: Histogram,
    /// Seconds spent processing each key.
    pub work_duration: Histogram,
    /// Total elapsed time of all work in progress.
    pub unfinished_work: Duration,
    /// Elapsed time of the oldest work in progress.
    pub longest_running_processor: Duration,
}

impl<K> Clone for WorkQueue<K> {
    fn clone(&self) -> Self {
        WorkQueue(Arc::clone(&self.0))
    }
}

impl<K> fmt::Debug for WorkQueue<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WorkQueue")
    }
}

impl<K: Clone + Eq + Hash + fmt::Display + Send + 'static> Default for WorkQueue<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Clone + Eq + Hash + fmt::Display + Send + 'static> WorkQueue<K> {
    pub fn new() -> Self {
        let state = State {
            ready: RoundRobin { lanes: HashMap::new(), rotation: VecDeque::new() },
            dirty: HashMap::new(),
            low_priority: HashSet::new(),
            running: HashMap::new(),
            failures: HashMap::new(),
            closed: false,
            adds: 0,
            retries: 0,
            // client-go's buckets: ten powers of 10, from 10 ns to 10 s.
            waited: Histogram::exponential(1e-8, 10.0, 10),
            worked: Histogram::exponential(1e-8, 10.0, 10),
        };
        WorkQueue(Arc::new(Inner { state: Mutex::new(state), wake: Notify::new() }))
    }

    /// Adds a key unless it is already queued. A key that is being processed is requeued afterwards.
    pub fn add(&self, key: K) {
        let mut state = self.0.state.lock();
        // A key is queued in its namespace's lane in two cases: it waits in the low-priority lane and is now promoted,
        // or it is neither queued nor being processed.
        if state.low_priority.remove(&key) || state.mark_dirty(&key) {
            state.ready.push_back(key);
            drop(state);
            self.0.wake.notify_one();
        }
    }

    /// Like [`WorkQueue::add`], for a key that probably needs no work, as in controller-runtime's priority queue. All
    /// low-priority keys share one lane, which gets one turn per round like a namespace. They therefore cannot crowd
    /// out normal keys, and are never starved.
    pub fn add_with_low_priority(&self, key: K) {
        let mut state = self.0.state.lock();
        if state.mark_dirty(&key) {
            state.low_priority.insert(key.clone());
            state.ready.push_to(LOW_PRIORITY.to_owned(), key);
            drop(state);
            self.0.wake.notify_one();
        }
    }

    /// Adds a key after a delay, unless the returned handle is aborted first.
    pub fn add_after(&self, key: K, delay: Duration) -> AbortHandle {
        self.0.state.lock().retries += 1;
        let queue = self.clone();
        let timer = async move {
            tokio::time::sleep(delay).await;
            queue.add(key);
        };
        tokio::spawn(task::isolated(timer)).abort_handle()
    }

    /// Counts a failure of a key, and returns the number of its failures since the last [`WorkQueue::forget`].
    pub(crate) fn record_failure(&self, key: &K) -> u32 {
        let mut state = self.0.state.lock();
        let failures = state.failures.entry(key.clone()).or_insert(0);
        *failures = failures.saturating_add(1);
        *failures
    }

    /// Returns the failures of a key since the last [`WorkQueue::forget`].
    pub fn num_requeues(&self, key: &K) -> u32 {
        self.0.state.lock().failures.get(key).copied().unwrap_or(0)
    }

    /// Resets the backoff of a key.
    pub fn forget(&self, key: &K) {
        self.0.state.lock().failures.remove(key);
    }

    /// Waits for a key, or returns `None` once the queue is closed and empty. Call [`WorkQueue::done`] afterwards.
    pub async fn next(&self) -> Option<K> {
        loop {
            let woken = self.0.wake.notified();
            {
                let mut state = self.0.state.lock();
                if let Some(key) = state.pop_ready() {
                    let now = Instant::now();
                    if let Some(added) = state.dirty.remove(&key) {
                        state.waited.observe((now - added).as_secs_f64());
                    }
                    state.running.insert(key.clone(), now);
                    // `Notify` stores only one wake-up, so wake another worker if keys remain.
                    if !state.ready.rotation.is_empty() {
                        self.0.wake.notify_one();
                    }
                    return Some(key);
                }
                // Each worker that sees the closed queue wakes the next, so that all of them stop.
                if state.closed {
                    self.0.wake.notify_one();
                    return None;
                }
            }
            woken.await;
        }
    }

    /// Marks a key as processed and requeues it if it was added in the meantime.
    pub fn done(&self, key: &K) {
        let mut state = self.0.state.lock();
        if let Some(started) = state.running.remove(key) {
            state.worked.observe(started.elapsed().as_secs_f64());
        }
        if state.dirty.contains_key(key) {
            state.ready.push_back(key.clone());
            drop(state);
            self.0.wake.notify_one();
        }
    }

    /// Takes a snapshot of the queue's metrics.
    pub fn metrics(&self) -> Metrics {
        let state = self.0.state.lock();
        Metrics {
            depth: state.dirty.len(),
            adds: state.adds,
            retries: state.retries,
            queue_duration: state.waited.clone(),
            work_duration: state.worked.clone(),
            unfinished_work: state.running.values().map(Instant::elapsed).sum(),
            longest_running_processor: state.running.values().map(Instant::elapsed).max().unwrap_or_default(),
        }
    }

    /// Shuts the queue down. Workers drain it and then receive `None`.
    pub fn close(&self) {
        self.0.state.lock().closed = true;
        self.0.wake.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keys_are_deduplicated_and_never_run_concurrently() {
        let queue = WorkQueue::new();
        queue.add("a");
        queue.add("a");
        queue.add("b");
        assert_eq!(queue.next().await, Some("a"));
        queue.add("a");
        // `a` was added again while it is being processed, so it is held back until `done`.
        assert_eq!(queue.next().await, Some("b"));
        queue.done(&"a");
        assert_eq!(queue.next().await, Some("a"));
        queue.done(&"a");
        queue.close();
        assert_eq!(queue.next().await, None);
    }

    #[tokio::test]
    async fn namespaces_take_turns() {
        let queue = WorkQueue::new();
        // Keys are `NAMESPACE/NAME`. `node` is cluster-scoped, and such keys have a lane of their own.
        for key in ["a/1", "a/2", "a/3", "b/1", "node", "b/2"] {
            queue.add(key);
        }
        for expected in ["a/1", "b/1", "node", "a/2", "b/2", "a/3"] {
            assert_eq!(queue.next().await, Some(expected));
        }
    }

    #[tokio::test]
    async fn low_priority_keys_share_one_lane_until_they_are_promoted() {
        let queue = WorkQueue::new();
        for key in ["a/1", "a/2", "b/1", "b/2"] {
            queue.add_with_low_priority(key);
        }
        queue.add("a/new");
        // Adding `b/2` normally promotes it, whereas adding `a/new` with low priority does not demote it.
        queue.add("b/2");
        queue.add_with_low_priority("a/new");
        queue.close();
        // The low-priority lane takes turns with the lanes `a` and `b`, which have one key each.
        for expected in ["a/1", "a/new", "b/2", "a/2", "b/1"] {
            assert_eq!(queue.next().await, Some(expected));
            queue.done(&expected);
        }
        assert_eq!(queue.next().await, None, "a promoted key runs once");
    }

    #[test]
    fn failures_are_counted_until_they_are_forgotten() {
        let queue = WorkQueue::new();
        assert_eq!([queue.record_failure(&"a"), queue.record_failure(&"a"), queue.num_requeues(&"a")], [1, 2, 2]);
        queue.forget(&"a");
        assert!(queue.0.state.lock().failures.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn metrics_match_client_go() {
        let queue = WorkQueue::new();
        for key in ["a", "a", "b"] {
            queue.add(key);
        }
        let metrics = queue.metrics();
        assert_eq!((metrics.adds, metrics.depth, metrics.retries), (2, 2, 0), "a key that waits is not added");
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!(queue.next().await, Some("a"));
        // Add the key again while it is being processed.
        queue.add("a");
        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(queue.next().await, Some("b"));
        tokio::time::advance(Duration::from_secs(1)).await;
        let metrics = queue.metrics();
        assert_eq!((metrics.adds, metrics.depth), (3, 1));
        // `a` has been running for 3 s and `b` for 1 s.
        assert_eq!(
            (metrics.unfinished_work, metrics.longest_running_processor),
            (Duration::from_secs(4), Duration::from_secs(3))
        );
        queue.done(&"a");
        queue.done(&"b");
        queue.add_after("b", Duration::from_millis(5));
        let metrics = queue.metrics();
        assert_eq!((metrics.retries, metrics.work_duration.count(), metrics.queue_duration.count()), (1, 2, 2));
        assert_eq!((metrics.unfinished_work, metrics.depth), (Duration::ZERO, 1));
    }
}
