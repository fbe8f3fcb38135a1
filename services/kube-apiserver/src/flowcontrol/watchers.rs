//! Counts the watches that a write notifies: those on the resource, its namespace and the object.

use api_resources::resource::{GroupVersionResource, Name};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Group, resource, namespace and name. An empty namespace or name means all.
type WatchKey = (Name, Name, String, String);

/// Number of active watches per key.
#[derive(Clone, Default)]
pub struct Watchers(Arc<Mutex<HashMap<Arc<WatchKey>, usize>>>);

/// Unregisters a watch when dropped.
pub struct WatchGuard {
    watchers: Watchers,
    key: Arc<WatchKey>,
}

impl Watchers {
    /// Counts a watch until the guard is dropped.
    pub fn register(&self, gvr: &GroupVersionResource, namespace: &str, name: &str) -> WatchGuard {
        let key = (gvr.group.clone(), gvr.resource.clone(), namespace.to_owned(), name.to_owned());
        let mut counts = self.0.lock();
        let entry = counts.entry(Arc::new(key));
        let key = Arc::clone(entry.key());
        *entry.or_default() += 1;
        WatchGuard { watchers: self.clone(), key }
    }

    /// Returns the number of watches that a write to the object notifies.
    pub fn interested(&self, gvr: &GroupVersionResource, namespace: &str, name: &str) -> usize {
        let counts = self.0.lock();
        if counts.is_empty() {
            return 0;
        }
        let of = |namespace: &str, name: &str| {
            counts
                .get(&(gvr.group.clone(), gvr.resource.clone(), namespace.to_owned(), name.to_owned()))
                .copied()
                .unwrap_or_default()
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
            *count -= 1;
            if *count == 0 {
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
        let _all = [watchers.register(pods, "", ""), watchers.register(pods, "", "")];
        let own = watchers.register(pods, "n", "");
        let one = watchers.register(pods, "n", "p");
        let _other = watchers.register(&lookup("", "v1", "nodes").expect("built in").gvr, "", "");
        for (namespace, name, want) in [("n", "p", 4), ("n", "q", 3), ("m", "p", 2), ("", "", 2)] {
            assert_eq!(watchers.interested(pods, namespace, name), want, "{namespace}/{name}");
        }
        drop((own, one));
        assert_eq!(watchers.interested(pods, "n", "p"), 2);
        assert_eq!(watchers.0.lock().len(), 2, "closed watches are forgotten");
    }
}
