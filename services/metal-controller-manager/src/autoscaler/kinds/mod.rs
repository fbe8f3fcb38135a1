//! The types in which the autoscaler keeps Machines, MachinePools, Nodes and pods, and a small index for other objects.

mod drainability;
mod last_node;
mod machine;
mod node;

use std::collections::{BTreeMap, HashMap};

pub use drainability::{Drainability, is_expendable};
pub use last_node::{NodeResources, RecordedNode};
pub use machine::{CachedMachine, Pool};
pub use node::{CANDIDATE, NodeDetails, TO_BE_DELETED};

/// A multimap from keys, such as the names of nodes or namespaces, to values. Each value belongs to one Kubernetes
/// object, can be listed under several keys, and is replaced or removed by that object's UID.
pub struct Index<T> {
    /// Maps a key, and then an object's UID, to that object's value.
    by_key: BTreeMap<String, BTreeMap<Box<str>, T>>,
    keys_by_uid: HashMap<Box<str>, Vec<String>>,
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), keys_by_uid: HashMap::new() }
    }
}

impl<T: Clone> Index<T> {
    /// Adds an object, or replaces its keys and its value.
    pub fn set(&mut self, uid: &str, keys: Vec<String>, value: &T) {
        self.remove(uid);
        for key in &keys {
            self.by_key.entry(key.clone()).or_default().insert(uid.into(), value.clone());
        }
        if !keys.is_empty() {
            self.keys_by_uid.insert(uid.into(), keys);
        }
    }

    pub fn remove(&mut self, uid: &str) {
        for key in self.keys_by_uid.remove(uid).unwrap_or_default() {
            let Some(values) = self.by_key.get_mut(&key) else { continue };
            values.remove(uid);
            if values.is_empty() {
                self.by_key.remove(&key);
            }
        }
    }

    pub fn get<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.by_key.get(key).into_iter().flat_map(BTreeMap::values)
    }

    /// Iterates over all keys, and returns at most `limit` values of each.
    pub fn take_per_key(&self, limit: usize) -> impl Iterator<Item = &T> {
        self.by_key.values().flat_map(move |values| values.values().take(limit))
    }
}
