//! A bounded map that approximately evicts the least recently used entries.
//!
//! The map has a young and an old generation. An entry moves to the young generation when it is used. When the young
//! generation is full, it becomes the old one, and the previous old generation is dropped.

use std::collections::HashMap;
use std::hash::Hash;

/// Holds at least the latest `SIZE` entries, and at most twice as many.
pub struct LruMap<K, V, const SIZE: usize> {
    young: HashMap<K, V>,
    old: HashMap<K, V>,
}

impl<K, V, const SIZE: usize> Default for LruMap<K, V, SIZE> {
    fn default() -> Self {
        LruMap { young: HashMap::new(), old: HashMap::new() }
    }
}

impl<K: Eq + Hash, V: Default, const SIZE: usize> LruMap<K, V, SIZE> {
    /// Looks for an entry without counting that as a use.
    pub fn contains(&self, key: &K) -> bool {
        self.young.contains_key(key) || self.old.contains_key(key)
    }

    /// Returns an entry, inserting the default value if it is missing, and marks it as recently used.
    pub fn entry(&mut self, key: K) -> &mut V {
        let old_value = self.old.remove(&key);
        if self.young.len() >= SIZE && !self.young.contains_key(&key) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.entry(key).or_insert_with(|| old_value.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_entry_in_use_outlasts_a_flood_of_others() {
        let mut recent = super::LruMap::<u32, u32, 4>::default();
        for other in 1..=100 {
            // Entry 0 counts the rounds. An eviction would reset its count.
            *recent.entry(0) += 1;
            recent.entry(other);
        }
        assert_eq!(*recent.entry(0), 100);
        assert!(recent.young.len() + recent.old.len() <= 8);
    }
}
