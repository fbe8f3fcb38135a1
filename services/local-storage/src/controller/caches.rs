//! The informers of the controller, looked up by the Rust type of their objects.

use std::any::{Any, TypeId};
use std::collections::HashMap;

use controller::Informer;
use jiff::Timestamp;
use parking_lot::Mutex;
use storage_api::is_restore_between;

use super::kinds::Cached;

/// A kind usually has one informer. It has several if the controller watches a few of its objects by name.
#[derive(Default)]
pub struct Caches {
    /// The value for the type `T` is a `Vec<Informer<T>>`.
    by_type: HashMap<TypeId, Box<dyn Any + Send + Sync>>,
    /// For each node whose report a claim has waited for: the store's revision and the time when that wait began.
    awaited_nodes: Mutex<HashMap<String, (u64, Timestamp)>>,
}

impl Caches {
    pub fn add<T: Cached>(&mut self, informer: Informer<T>) {
        let mut informers = self.informers::<T>().to_vec();
        informers.push(informer);
        self.by_type.insert(TypeId::of::<T>(), Box::new(informers));
    }

    pub fn informers<T: Cached>(&self) -> &[Informer<T>] {
        let Some(informers) = self.by_type.get(&TypeId::of::<T>()) else { return &[] };
        informers.downcast_ref::<Vec<Informer<T>>>().map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns when claims began to wait for a node's report. The first call after each restore of the store begins the
    /// wait. No object records that time, so a new leader begins again.
    pub fn node_awaited_since(&self, node: &str, revision: u64, now: Timestamp) -> Timestamp {
        let mut awaited = self.awaited_nodes.lock();
        let wait = awaited.entry(node.to_owned()).or_insert((revision, now));
        if is_restore_between(wait.0, revision) {
            *wait = (revision, now);
        }
        wait.1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_a_node_begins_once_for_each_restore() {
        let caches = Caches::default();
        for (case, node, revision, now, expected) in [
            ("the first claim", "a", 1_000_000_000, 10, 10),
            ("a later claim", "a", 1_000_000_500, 200, 10),
            ("another node", "b", 1_000_000_600, 300, 300),
            ("another restore", "a", 2_000_000_600, 400, 400),
        ] {
            let since = caches.node_awaited_since(node, revision, Timestamp::from_second(now).unwrap());
            assert_eq!(since.as_second(), expected, "{case}");
        }
    }
}
