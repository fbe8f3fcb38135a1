//! Memoizes results across rebuilds of the routing table.

use std::collections::BTreeMap;

/// Keeps each value until a whole round has passed without its use.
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
    /// Returns a value that this round has used already.
    pub fn used(&self, key: &K) -> Option<V> {
        self.current.get(key).cloned()
    }

    pub fn get_or_make(&mut self, key: K, make: impl FnOnce() -> V) -> V {
        self.current.entry(key).or_insert_with_key(|key| self.previous.remove(key).unwrap_or_else(make)).clone()
    }

    pub fn end_round(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }
}
