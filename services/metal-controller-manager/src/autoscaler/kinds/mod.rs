//! The objects as the autoscaler reads them.

mod drainability;
mod last_node;
mod machine;
mod node;

use std::collections::{BTreeMap, HashMap};

pub use drainability::{Drainability, is_expendable};
pub use last_node::{LastNode, NodeResources, RECORDED_GENERATION};
pub use machine::{CachedMachine, Pool};
pub use node::{CANDIDATE, NodeDetails, TO_BE_DELETED};

/// Objects by the name of a node or a namespace, and then by UID.
pub struct Index<T> {
    by_key: BTreeMap<String, BTreeMap<Box<str>, T>>,
    keys: HashMap<Box<str>, Vec<String>>,
}

impl<T> Default for Index<T> {
    fn default() -> Self {
        Self { by_key: BTreeMap::new(), keys: HashMap::new() }
    }
}

impl<T: Clone> Index<T> {
    pub fn set(&mut self, uid: &str, keys: Vec<String>, value: &T) {
        self.remove(uid);
        for key in &keys {
            self.by_key.entry(key.clone()).or_default().insert(uid.into(), value.clone());
        }
        self.keys.extend((!keys.is_empty()).then(|| (uid.into(), keys)));
    }

    pub fn remove(&mut self, uid: &str) {
        for key in self.keys.remove(uid).unwrap_or_default() {
            if self.by_key.get_mut(&key).is_some_and(|all| all.remove(uid).is_some() && all.is_empty()) {
                self.by_key.remove(&key);
            }
        }
    }

    pub fn of<'a>(&'a self, key: &str) -> impl Iterator<Item = &'a T> + use<'a, T> {
        self.by_key.get(key).into_iter().flat_map(BTreeMap::values)
    }

    /// Iterates over at most `limit` objects of each key.
    pub fn some_of_each(&self, limit: usize) -> impl Iterator<Item = &T> {
        self.by_key.values().flat_map(move |all| all.values().take(limit))
    }
}
