//! A bounded cache whose entries expire, for the results of TokenReviews and SubjectAccessReviews.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use tokio::time::Instant;

const CACHE_SIZE: usize = 1024;

/// Maps each key to its value and the time at which the value expires.
#[derive(Debug)]
pub(super) struct TtlCache<K, V>(HashMap<K, (V, Instant)>);

impl<K: Eq + Hash, V: Clone> TtlCache<K, V> {
    pub(super) fn new() -> Self {
        Self(HashMap::new())
    }

    pub(super) fn get(&self, key: &K, now: Instant) -> Option<V> {
        self.0.get(key).filter(|(_, until)| now < *until).map(|(value, _)| value.clone())
    }

    /// Inserts an entry. A full cache evicts expired entries, or everything if none has expired.
    pub(super) fn insert(&mut self, key: K, value: V, now: Instant, ttl: Duration) {
        if self.0.len() >= CACHE_SIZE {
            self.0.retain(|_, (_, until)| now < *until);
        }
        if self.0.len() >= CACHE_SIZE {
            self.0.clear();
        }
        self.0.insert(key, (value, now + ttl));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_expires_entries_and_is_bounded() {
        let start = Instant::now();
        let mut cache = TtlCache::new();
        cache.insert(0, true, start, Duration::from_secs(10));
        assert_eq!(cache.get(&0, start + Duration::from_secs(9)), Some(true));
        assert_eq!(cache.get(&0, start + Duration::from_secs(10)), None);
        let late = start + Duration::from_secs(60);
        for key in 0..2 * CACHE_SIZE {
            cache.insert(key, true, late, Duration::from_secs(10));
            assert!(cache.0.len() <= CACHE_SIZE);
        }
    }
}
