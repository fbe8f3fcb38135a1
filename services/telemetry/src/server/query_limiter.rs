//! Limits how many queries of the node's metrics history run at once, because each holds its whole result in memory.
//!
//! A query first waits for the earlier queries of its own namespace, and only then joins the shared queue. A namespace
//! that sends many queries therefore delays other namespaces by at most one query.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use telemetry_api::series::Query;
use tokio::sync::{self, OwnedMutexGuard};

/// tokio's mutex is fair: it is granted in the order in which tasks have asked for it.
type Queue = sync::Mutex<()>;

/// Queries with the same key wait in the same queue before they join the shared queue.
#[derive(PartialEq, Eq, Hash)]
struct Key {
    has_range: bool,
    namespaces: Vec<String>,
}

/// Lets one range query and one instant query run at a time. The quick instant queries of autoscalers therefore never
/// wait for a range query.
#[derive(Default)]
pub struct QueryLimiter {
    /// An entry is alive while a query of its namespaces runs or waits.
    queues: Mutex<HashMap<Key, Weak<Queue>>>,
    instant_queries: Arc<Queue>,
    range_queries: Arc<Queue>,
}

/// The permission to run a query. Dropping it lets the next query run.
pub struct Permit {
    _namespace: OwnedMutexGuard<()>,
    _shared: OwnedMutexGuard<()>,
}

impl QueryLimiter {
    /// Waits until `query` may run.
    pub async fn wait(&self, query: &Query) -> Permit {
        let has_range = query.range.is_some();
        let namespaces = query.labels.get("namespace").cloned().unwrap_or_default();
        let namespace = self.queue(Key { has_range, namespaces }).lock_owned().await;
        let shared = if has_range { &self.range_queries } else { &self.instant_queries };
        Permit { _namespace: namespace, _shared: Arc::clone(shared).lock_owned().await }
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
        let (range_query, instant_query) = (|namespace| query(namespace, true), |namespace| query(namespace, false));
        let (query_limiter, loud, quiet) = (QueryLimiter::default(), range_query("loud"), range_query("quiet"));
        let running = query_limiter.wait(&loud).await;
        let (mut second, mut other) = (Box::pin(query_limiter.wait(&loud)), Box::pin(query_limiter.wait(&quiet)));
        assert!(poll!(&mut second).is_pending() && poll!(&mut other).is_pending());
        // An instant query does not wait for the range queries.
        assert!(query_limiter.wait(&instant_query("loud")).now_or_never().is_some());
        // The other namespace goes next, although the second query of `loud` has waited longer.
        drop(running);
        assert!(poll!(&mut second).is_pending() && poll!(&mut other).is_ready());
    }
}
