//! The limits of the plugin EventRateLimit: a `Configuration` of eventratelimit.admission.k8s.io/v1alpha1.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;

const DEFAULT_CACHE_SIZE: usize = 4096;
const DEFAULT_QPS: NonZeroU32 = NonZeroU32::new(50).unwrap();
const DEFAULT_BURST: NonZeroU32 = NonZeroU32::new(100).unwrap();

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EventLimits {
    pub limits: Vec<Limit>,
}

/// Upstream does not start without a configuration. A machine without a shell had better start.
impl Default for EventLimits {
    fn default() -> Self {
        let limit = Limit {
            kind: LimitType::Namespace,
            qps: DEFAULT_QPS,
            burst: DEFAULT_BURST,
            cache_size: 0,
            full_at: Mutex::default(),
        };
        EventLimits { limits: vec![limit] }
    }
}

/// The Events that share a token bucket.
#[derive(Clone, Copy, Debug, Deserialize)]
pub enum LimitType {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Limit {
    #[serde(rename = "type")]
    pub kind: LimitType,
    qps: NonZeroU32,
    burst: NonZeroU32,
    /// The most buckets to keep; zero for the default.
    #[serde(default)]
    cache_size: usize,
    /// The time at which each bucket will be full again. Keys are hashed, since clients choose their length.
    #[serde(skip)]
    full_at: Mutex<HashMap<u64, Instant>>,
}

impl Limit {
    /// Takes a token from the bucket of `key`, or returns false if it is empty.
    pub fn try_acquire(&self, key: &str, now: Instant) -> bool {
        let mut buckets = self.full_at.lock();
        let key = buckets.hasher().hash_one(key);
        let interval = Duration::from_secs(1) / self.qps.get();
        let full_at = buckets.get(&key).map_or(now, |at| now.max(*at)) + interval;
        if full_at - now > interval * self.burst.get() {
            return false;
        }
        let capacity = if self.cache_size == 0 { DEFAULT_CACHE_SIZE } else { self.cache_size };
        if buckets.len() >= capacity && !buckets.contains_key(&key) {
            let fullest = buckets.values().min().map_or(now, |at| now.max(*at));
            buckets.retain(|_, at| *at > fullest);
        }
        buckets.insert(key, full_at);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_refill_and_the_fullest_is_forgotten() {
        let limit: Limit = serde_json::from_str(r#"{"type": "User", "qps": 10, "burst": 2, "cacheSize": 2}"#).unwrap();
        let start = Instant::now();
        let steps = [
            (0, "a", true),
            (0, "a", true),
            (0, "a", false),
            (0, "b", true),
            (0, "c", true),
            (99, "a", false),
            (100, "a", true),
            (100, "a", false),
        ];
        for (milliseconds, key, is_allowed) in steps {
            assert_eq!(
                limit.try_acquire(key, start + Duration::from_millis(milliseconds)),
                is_allowed,
                "{key} at {milliseconds}"
            );
            assert!(limit.full_at.lock().len() <= 2);
        }
    }
}
