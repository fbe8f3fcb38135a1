//! The order in which queries of the history run. Each holds its result in memory, so few run at once.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use telemetry_api::series::Query;
use tokio::sync::{self, OwnedMutexGuard};

type Queue = sync::Mutex<()>;
/// Whether queries have a range, and their namespaces.
type Key = (bool, Vec<String>);

/// Namespaces take turns, and the quick queries of autoscalers never wait for those of a range.
#[derive(Default)]
pub struct Turns {
    queues: Mutex<HashMap<Key, Weak<Queue>>>,
    /// For queries without a range, and with one.
    workers: [Arc<Queue>; 2],
}

impl Turns {
    /// Waits until `query` may run, which it may while the result is held.
    pub async fn wait(&self, query: &Query) -> [OwnedMutexGuard<()>; 2] {
        let has_range = query.range.is_some();
        let own = self.queue((has_range, query.labels.get("namespace").cloned().unwrap_or_default()));
        [own.lock_owned().await, Arc::clone(&self.workers[usize::from(has_range)]).lock_owned().await]
    }

    fn queue(&self, key: Key) -> Arc<Queue> {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| queue.strong_count() > 0);
        let queue = queues.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(key, Arc::downgrade(&queue));
        queue
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, poll};
    use telemetry_api::series::Range;

    use super::*;

    #[tokio::test]
    async fn a_namespace_delays_others_by_one_query() {
        let query = |namespace: &str, has_range: bool| Query {
            labels: [("namespace".into(), vec![namespace.into()])].into(),
            range: has_range.then_some(Range { start: 0, end: 1, step: 1 }),
            ..Query::default()
        };
        let (turns, loud, quiet) = (Turns::default(), query("loud", true), query("quiet", true));
        let running = turns.wait(&loud).await;
        let (mut second, mut other) = (Box::pin(turns.wait(&loud)), Box::pin(turns.wait(&quiet)));
        assert!(poll!(&mut second).is_pending() && poll!(&mut other).is_pending());
        assert!(turns.wait(&query("loud", false)).now_or_never().is_some());
        drop(running);
        assert!(poll!(&mut second).is_pending() && poll!(&mut other).is_ready());
    }
}
