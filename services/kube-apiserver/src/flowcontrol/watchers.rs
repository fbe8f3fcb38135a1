//! Counts the watches that a write notifies: those on the resource, its namespace and the object.

use api_resources::resource::{GroupVersionResource, Name};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Group, resource, namespace and name. An empty namespace or name means all.
type WatchKey = (Name, Name, String, String);

/// This many batched watches count as one. A write does not wake them, but its event is still copied to each. The ratio
/// is an estimate.
const BATCHED_PER_WATCH: usize = 10;

/// The active watches per key.
#[derive(Clone, Default)]
pub struct Watchers(Arc<Mutex<HashMap<Arc<WatchKey>, Count>>>);

#[derive(Default)]
struct Count {
    all: usize,
    of_nodes: usize,
}

impl Count {
    fn weight(&self, batched_from: usize) -> usize {
        let batched = self.of_nodes.saturating_sub(batched_from);
        self.all - batched + batched / BATCHED_PER_WATCH
    }
}

/// Unregisters a watch when dropped.
pub struct WatchGuard {
    watchers: Watchers,
    key: Arc<WatchKey>,
    is_of_node: bool,
}

impl Watchers {
    /// Counts a watch until the guard is dropped.
    pub fn register(&self, gvr: &GroupVersionResource, namespace: &str, name: &str, is_of_node: bool) -> WatchGuard {
        let key = (gvr.group.clone(), gvr.resource.clone(), namespace.to_owned(), name.to_owned());
        let mut counts = self.0.lock();
        let entry = counts.entry(Arc::new(key));
        let key = Arc::clone(entry.key());
        let count = entry.or_default();
        count.all += 1;
        count.of_nodes += usize::from(is_of_node);
        WatchGuard { watchers: self.clone(), key, is_of_node }
    }

    /// Returns the number of watches that a write to the object notifies. Nodes get batches once `batched_from` of
    /// them watch the same objects, and further ones count for less.
    pub fn interested(&self, gvr: &GroupVersionResource, namespace: &str, name: &str, batched_from: usize) -> usize {
        let counts = self.0.lock();
        if counts.is_empty() {
            return 0;
        }
        let of = |namespace: &str, name: &str| {
            counts
                .get(&(gvr.group.clone(), gvr.resource.clone(), namespace.to_owned(), name.to_owned()))
                .map_or(0, |count| count.weight(batched_from))
        };
        let mut sum = of("", "");
        if !namespace.is_empty() {
            sum += of(namespace, "");
        }
        if !name.is_empty() {
            sum += of("", name);
            if !namespace.is_empty() {
                sum += of(namespace, name);
            }
        }
        sum
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let mut counts = self.watchers.0.lock();
        if let Some(count) = counts.get_mut(&self.key) {
            count.all -= 1;
            count.of_nodes -= usize::from(self.is_of_node);
            if count.all == 0 {
                counts.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::lookup;

    #[test]
    fn a_write_counts_matching_watches() {
        let watchers = Watchers::default();
        let pods = &lookup("", "v1", "pods").expect("built in").gvr;
        let _all = [watchers.register(pods, "", "", false), watchers.register(pods, "", "", true)];
        let own = watchers.register(pods, "n", "", false);
        let one = watchers.register(pods, "n", "p", false);
        let _other = watchers.register(&lookup("", "v1", "nodes").expect("built in").gvr, "", "", false);
        for (namespace, name, want) in [("n", "p", 4), ("n", "q", 3), ("m", "p", 2), ("", "", 2)] {
            assert_eq!(watchers.interested(pods, namespace, name, 50), want, "{namespace}/{name}");
        }
        drop((own, one));
        assert_eq!(watchers.interested(pods, "n", "p", 50), 2);
        assert_eq!(watchers.0.lock().len(), 2, "closed watches are forgotten");
    }

    #[test]
    fn only_the_batched_watches_of_nodes_count_for_less() {
        let watchers = Watchers::default();
        let services = &lookup("", "v1", "services").expect("built in").gvr;
        let _lasting = watchers.register(services, "", "", false);
        for (count, is_of_node, want) in [(50, true, 51), (1050, true, 151), (1050, false, 1051)] {
            let _open: Vec<_> = (0..count).map(|_| watchers.register(services, "", "", is_of_node)).collect();
            assert_eq!(watchers.interested(services, "n", "s", 50), want, "{count} {is_of_node}");
        }
    }
}
