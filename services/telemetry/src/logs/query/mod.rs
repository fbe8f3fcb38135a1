//! Answers queries in short steps, which the namespaces take in turns. A step is made only when the client reads.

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

const PER_NAMESPACE: usize = 16;
/// Beyond this many queries, a namespace gets only one.
const BUSY: usize = 128;
const SOON: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum QueryError {
    #[error("labelSelector: {0}")]
    Selector(#[from] SelectorError),
    #[error("too many queries of these logs are open on this node; end one and try again")]
    TooMany,
}

type Queue = tokio::sync::Mutex<()>;

#[derive(Debug)]
pub struct Queries {
    store: Arc<Store>,
    node: String,
    /// By namespace. Each open query holds a reference.
    queues: Mutex<HashMap<Option<String>, Weak<Queue>>>,
    /// One step runs at a time, which bounds memory and processor time.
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
        let follows_until = query.follow.then_some(query.until.unwrap_or(i64::MAX));
        let merge = Merge::new(Arc::clone(&self.store), self.node.clone(), query, selector);
        let answer = Answer {
            queue,
            worker: Arc::clone(&self.worker),
            changes: self.store.changes.subscribe(),
            follows_until,
            progress: Progress::More,
        };
        Ok(stream::unfold((answer, merge), |(answer, merge)| answer.next(merge)))
    }

    fn admit(&self, namespace: Option<String>) -> Result<Arc<Queue>, QueryError> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        // Tenants cannot use up the queries of those who may read everything.
        let is_busy = namespace.is_some() && queues.values().map(Weak::strong_count).sum::<usize>() >= BUSY;
        let own = queues.entry(namespace).or_default();
        let limit = if is_busy { 1 } else { PER_NAMESPACE };
        if own.strong_count() >= limit {
            return Err(QueryError::TooMany);
        }
        let queue = own.upgrade().unwrap_or_default();
        *own = Arc::downgrade(&queue);
        Ok(queue)
    }
}

struct Answer {
    queue: Arc<Queue>,
    worker: Arc<Semaphore>,
    changes: watch::Receiver<()>,
    follows_until: Option<i64>,
    progress: Progress,
}

impl Answer {
    async fn next(mut self, mut merge: Merge) -> Option<(Bytes, (Self, Merge))> {
        loop {
            if self.progress != Progress::More {
                // The response ends here unless the query follows, and its `until` is still in the future.
                let left = u64::try_from(self.follows_until?.saturating_sub(time::now())).ok()?;
                let longest = if self.progress == Progress::Soon { SOON } else { Duration::from_nanos(left) };
                let _ = tokio::time::timeout(longest, self.changes.changed()).await;
            }
            let namespace_guard = Arc::clone(&self.queue).lock_owned().await;
            let worker_permit = Arc::clone(&self.worker).acquire_owned().await;
            let step = move || {
                let mut lines = Vec::new();
                let progress = merge.step(&mut lines);
                // The thread holds both until here, even if the client has disconnected.
                drop((namespace_guard, worker_permit));
                (merge, lines, progress)
            };
            let lines;
            (merge, lines, self.progress) = tokio::task::spawn_blocking(task::isolated_blocking(step)).await.ok()?;
            if !lines.is_empty() {
                return Some((lines.into(), (self, merge)));
            }
        }
    }
}
