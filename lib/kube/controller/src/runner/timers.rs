//! The timers that add a key to the queue again: after a failure, or because its reconciliation asked for it.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::{Key, WorkQueue};

/// Holds at most one timer for each key, so that frequent reconciliations do not accumulate timers.
pub(super) struct Timers<K> {
    queue: WorkQueue<K>,
    by_key: Mutex<HashMap<K, Timer>>,
}

/// A delayed add to the queue. Dropping it cancels the add.
struct Timer {
    /// The due time of the last `Action::Requeue` for this key. A retry after a failure must not come later than this.
    requested: Option<Instant>,
    task: AbortHandle,
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl<K: Key> Timers<K> {
    pub fn new(queue: WorkQueue<K>) -> Self {
        Timers { queue, by_key: Mutex::default() }
    }

    pub fn cancel(&self, key: &K) {
        self.by_key.lock().remove(key);
    }

    /// Replaces the timer of a key whose reconciliation has succeeded.
    pub fn requeue(&self, key: &K, delay: Duration) {
        let requested = Instant::now().checked_add(delay);
        let task = self.queue.add_after(key.clone(), delay);
        self.by_key.lock().insert(key.clone(), Timer { requested, task });
    }

    /// Replaces the timer of a key whose reconciliation has failed. A requeue that is due earlier stays in force.
    pub fn retry(&self, key: &K, backoff: Duration) {
        let now = Instant::now();
        let mut by_key = self.by_key.lock();
        let requested = by_key.get(key).and_then(|timer| timer.requested).filter(|time| *time > now);
        let delay = match requested {
            Some(time) => backoff.min(time - now),
            None => backoff,
        };
        by_key.insert(key.clone(), Timer { requested, task: self.queue.add_after(key.clone(), delay) });
    }
}
