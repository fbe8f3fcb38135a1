//! A cache for values that are expensive to compute, such as compiled regular expressions, and that are needed again
//! each time the gateway rebuilds its routing table. One rebuild is called a *round*.

use std::collections::BTreeMap;

/// A cache that evicts a value once a whole round has passed without using it.
#[derive(Debug)]
pub struct Memo<K, V> {
    current: BTreeMap<K, V>,
    previous: BTreeMap<K, V>,
}

impl<K, V> Default for Memo<K, V> {
    fn default() -> Self {
        Memo { current: BTreeMap::new(), previous: BTreeMap::new() }
    }
}

impl<K: Ord, V: Clone> Memo<K, V> {
    /// Returns the value for a key only if the current round has already used it.
    pub fn used(&self, key: &K) -> Option<V> {
        self.current.get(key).cloned()
    }

    pub fn get_or_make(&mut self, key: K, make: impl FnOnce() -> V) -> V {
        let entry = self.current.entry(key);
        entry.or_insert_with_key(|key| self.previous.remove(key).unwrap_or_else(make)).clone()
    }

    pub fn end_round(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}
