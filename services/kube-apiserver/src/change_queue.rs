//! The work queue of a controller that reconciles all objects of a resource at once, whenever one of them changes.

use crate::storage::Cacher;
use controller::WorkQueue;
use controller::workqueue::Metrics;
use daemon::backoff::Backoff;
use daemon::task;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::task::{AbortHandle, JoinSet};

/// The only key, so that changes during a round coalesce into one more round.
const KEY: &str = "all";

static QUEUES: Mutex<BTreeMap<&'static str, WorkQueue<&'static str>>> = Mutex::new(BTreeMap::new());

/// Returns the figures of all queues by name.
pub fn metrics() -> BTreeMap<&'static str, Metrics> {
    QUEUES.lock().iter().map(|(name, queue)| (*name, queue.metrics())).collect()
}

pub struct ChangeQueue {
    queue: WorkQueue<&'static str>,
    backoff: Backoff,
    retry: Option<AbortHandle>,
    /// Follows the cache until it is dropped.
    _watch: JoinSet<()>,
}

impl ChangeQueue {
    /// Queues a first round once the cache is synced. `name` is that of upstream's queue with the same purpose.
    pub fn start(name: &'static str, cache: Arc<Cacher>) -> Self {
        let queue = WorkQueue::new();
        QUEUES.lock().insert(name, queue.clone());
        let mut watch = JoinSet::new();
        watch.spawn(task::finite(name, add_on_change(queue.clone(), cache)));
        Self { queue, backoff: Backoff::default(), retry: None, _watch: watch }
    }

    /// Waits until a round is due. The caller ends it with [`Self::done`].
    pub async fn next(&mut self) {
        self.queue.next().await;
        if let Some(retry) = self.retry.take() {
            retry.abort();
        }
    }

    /// Ends a round. One that has failed is repeated after a back-off, or at the next change.
    pub fn done(&mut self, is_ok: bool) {
        self.queue.done(&KEY);
        if is_ok {
            self.backoff.reset();
        } else {
            self.retry = Some(self.queue.add_after(KEY, self.backoff.next_delay()));
        }
    }
}

async fn add_on_change(queue: WorkQueue<&'static str>, cache: Arc<Cacher>) {
    let mut changes = cache.subscribe();
    cache.synced().await;
    loop {
        let cursor = cache.end_cursor();
        queue.add(KEY);
        // Progress notifications change the revision but no object.
        while cache.end_cursor() == cursor {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
