//! Serves queries of the log store.
//!
//! A query runs in short steps on a blocking thread. Only one step runs at a time, and namespaces alternate, so no
//! tenant can monopolize the node. A step runs only when the client reads, so a slow client causes no buffering.

mod merge;
mod tail;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use apimachinery::selector::{LabelSelector, SelectorError};
use bytes::Bytes;
use daemon::task;
use futures_util::{Stream, stream};
use parking_lot::Mutex;
use telemetry_api::logs::Query;
use tokio::sync::{Semaphore, watch};

use self::merge::Merge;
use super::reader::Progress;
use super::store::Store;
use super::time;

/// The limit on open queries for one namespace.
const MAX_QUERIES_PER_NAMESPACE: usize = 16;
/// While this many queries are open in total, each namespace may have only one open query.
const BUSY_THRESHOLD: usize = 128;
/// The delay before a query polls a stream that has an incomplete line or cannot be watched.
const POLL_DELAY: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("labelSelector: {0}")]
    Selector(#[from] SelectorError),
    #[error("too many queries of these logs are open on this node; end one and try again")]
    TooMany,
}

/// The queries of one namespace take turns on this lock before they compete for the single permit to run a step
/// (`Queries::worker`). Each namespace therefore has at most one step waiting, however many queries it has open.
type Queue = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub struct Queries {
    store: Arc<Store>,
    node: String,
    /// The queue of each namespace, with `None` for cluster-wide queries. Each open query holds a strong
    /// reference, so the reference count is the number of open queries.
    queues: Mutex<HashMap<Option<String>, Weak<Queue>>>,
    /// Has one permit, which a step holds while it runs. That bounds memory and CPU time.
    worker: Arc<Semaphore>,
}

impl Queries {
    pub fn new(store: Arc<Store>, node: String) -> Self {
        Queries { store, node, queues: Mutex::default(), worker: Arc::new(Semaphore::new(1)) }
    }

    pub fn start(&self, query: Query) -> Result<impl Stream<Item = Bytes> + Send + use<>, QueryError> {
        let selector = query.pods.as_ref().and_then(|pods| pods.label_selector.as_deref());
        let selector = selector.map(LabelSelector::parse).transpose()?;
        let queue = self.admit(query.pods.as_ref().and_then(|pods| pods.namespace.clone()))?;
        let follows_until = if query.follow { Some(query.until.unwrap_or(i64::MAX)) } else { None };
        let merge = Merge::new(Arc::clone(&self.store), self.node.clone(), query, selector);
        let response = QueryResponse {
            queue,
            worker: Arc::clone(&self.worker),
            changes: self.store.changes.subscribe(),
            follows_until,
            progress: Progress::More,
        };
        Ok(stream::unfold((response, merge), |(response, merge)| response.next(merge)))
    }

    /// Checks the limits on open queries, and returns the queue of the namespace.
    fn admit(&self, namespace: Option<String>) -> Result<Arc<Queue>, QueryError> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        // Cluster-wide queries are exempt from `BUSY_THRESHOLD`, so that tenants cannot lock administrators out.
        let is_busy = namespace.is_some() && queues.values().map(Weak::strong_count).sum::<usize>() >= BUSY_THRESHOLD;
        let slot = queues.entry(namespace).or_default();
        let limit = if is_busy { 1 } else { MAX_QUERIES_PER_NAMESPACE };
        if slot.strong_count() >= limit {
            return Err(QueryError::TooMany);
        }
        let queue = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&queue);
        Ok(queue)
    }
}

/// The state of the response to one query.
struct QueryResponse {
    queue: Arc<Queue>,
    worker: Arc<Semaphore>,
    changes: watch::Receiver<()>,
    /// If the query follows new lines, the time at which it ends, in Unix nanoseconds.
    follows_until: Option<i64>,
    progress: Progress,
}

impl QueryResponse {
    /// Runs steps until there is a chunk of lines to send. Returns `None` at the end of the response.
    async fn next(mut self, mut merge: Merge) -> Option<(Bytes, (Self, Merge))> {
        loop {
            if self.progress != Progress::More {
                // All existing lines are sent. Go on only if the query has `follow` and its `until` is in the future.
                let until = self.follows_until?;
                let left = until.saturating_sub(time::now());
                if left < 0 {
                    return None;
                }
                let left = Duration::from_nanos(left.unsigned_abs());
                // `Soon` means that the stream must be polled. Otherwise, wait for the next write or for the end time.
                let max_wait = if self.progress == Progress::Soon { POLL_DELAY } else { left };
                let _ = tokio::time::timeout(max_wait, self.changes.changed()).await;
            }
            let namespace_guard = Arc::clone(&self.queue).lock_owned().await;
            let worker_permit = Arc::clone(&self.worker).acquire_owned().await;
            let step = move || {
                let mut lines = Vec::new();
                let progress = merge.step(&mut lines);
                // Release the lock and the permit on this thread, so that they are held until the step ends even if
                // the client disconnects.
                drop((namespace_guard, worker_permit));
                (merge, lines, progress)
            };
            let finished_step = tokio::task::spawn_blocking(task::isolated_blocking(step)).await.ok()?;
            let (returned_merge, lines, progress) = finished_step;
            merge = returned_merge;
            self.progress = progress;
            if !lines.is_empty() {
                return Some((lines.into(), (self, merge)));
            }
        }
    }
}
