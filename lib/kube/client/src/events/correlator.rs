//! Deduplicates, aggregates and rate-limits events, like client-go's EventCorrelator and with its defaults. This module
//! performs no I/O.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};

use jiff::{SignedDuration, Timestamp};

/// Capacity of each LRU cache.
const CACHE_SIZE: usize = 4096;
/// Events with the same reason are aggregated after this many distinct messages, each within [`AGGREGATE_INTERVAL`] of
/// the previous one.
const AGGREGATE_MAX_EVENTS: usize = 10;
const AGGREGATE_INTERVAL: SignedDuration = SignedDuration::from_mins(10);
/// The spam filter is a token bucket for each object. This is the size of the bucket, which gains one token per
/// [`REFILL`].
const BURST: u32 = 25;
const REFILL: SignedDuration = SignedDuration::from_mins(5);

/// An event without its source, because each component has its own correlator.
#[derive(Clone, Copy, Debug, Hash)]
pub struct Occurrence<'a> {
    /// A unique key of the involved object.
    pub object: &'a str,
    pub field_path: &'a str,
    /// The event type: `Normal` or `Warning`.
    pub kind: &'a str,
    pub reason: &'a str,
    pub message: &'a str,
}

/// The Event object under which an occurrence is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Series {
    /// The suffix of the Event's name.
    pub id: u64,
    /// Number of occurrences. It is 1 if the Event does not exist yet.
    pub count: u32,
    /// Time of the first occurrence.
    pub first: Timestamp,
    /// True if the Event aggregates different messages. An aggregated Event shows the latest message.
    pub combined: bool,
}

/// The recent events of one component.
#[derive(Debug, Default)]
pub struct Correlator {
    hasher: RandomState,
    series: LruCache<Series>,
    similar: LruCache<Aggregate>,
    buckets: LruCache<TokenBucket>,
}

/// Hashes of the recent messages for one object and reason.
#[derive(Clone, Debug, Default)]
struct Aggregate {
    messages: Vec<u64>,
    last: Timestamp,
}

/// The spam filter's state for one object.
#[derive(Clone, Copy, Debug)]
struct TokenBucket {
    /// The number of tokens that remain.
    left: u32,
    /// The time of the last refill.
    since: Timestamp,
}

impl Correlator {
    /// Counts an occurrence and returns its series. Returns `None` if the spam filter drops the occurrence. A dropped
    /// occurrence is included in the count of its series nevertheless.
    pub fn correlate(&mut self, event: &Occurrence<'_>, now: Timestamp) -> Option<Series> {
        let Occurrence { object, kind, reason, message, .. } = *event;
        let by_reason = self.hasher.hash_one((object, kind, reason));
        let combined = self.should_aggregate(by_reason, self.hasher.hash_one(message), now);
        // Aggregated events share one series, whatever their messages. An event that is not aggregated shares its
        // series only with identical events.
        let key = if combined { by_reason } else { self.hasher.hash_one(event) };
        let series = match self.series.get(key) {
            Some(earlier) => Series { count: earlier.count.saturating_add(1), ..earlier },
            None => Series { id: rand::random(), count: 1, first: now, combined },
        };
        self.series.put(key, series);
        let passes_spam_filter = self.take_token(self.hasher.hash_one(object), now);
        if passes_spam_filter { Some(series) } else { None }
    }

    /// Remembers a message's hash, and returns true if `key` (an object and reason) has had too many distinct messages.
    fn should_aggregate(&mut self, key: u64, message: u64, now: Timestamp) -> bool {
        let known = self.similar.get(key).filter(|similar| now.duration_since(similar.last) <= AGGREGATE_INTERVAL);
        let mut similar = known.unwrap_or_default();
        similar.last = now;
        if !similar.messages.contains(&message) {
            similar.messages.push(message);
        }
        let is_full = similar.messages.len() >= AGGREGATE_MAX_EVENTS;
        if is_full {
            // As in client-go, forget the oldest message, so that only another new message fills the list again.
            similar.messages.remove(0);
        }
        self.similar.put(key, similar);
        is_full
    }

    /// Takes a token from the object's bucket, and returns false if the bucket is empty. This keeps a permanently
    /// failing object from flooding the server with events.
    fn take_token(&mut self, object: u64, now: Timestamp) -> bool {
        let TokenBucket { left, since } = self.buckets.get(object).unwrap_or(TokenBucket { left: BURST, since: now });
        let refills = now.duration_since(since).as_secs().max(0) / REFILL.as_secs();
        let refills = i32::try_from(refills).unwrap_or(i32::MAX);
        let left = left.saturating_add(refills.unsigned_abs()).min(BURST);
        // Advance by whole refill intervals only, so that the remainder counts towards the next token.
        let since = since.saturating_add(REFILL.saturating_mul(refills)).unwrap_or(now);
        self.buckets.put(object, TokenBucket { left: left.saturating_sub(1), since });
        left > 0
    }
}

/// An approximate LRU cache of two generations, keyed by hash. When `young` is full, it replaces `old`. The cache
/// therefore keeps between half of [`CACHE_SIZE`] and [`CACHE_SIZE`] of the latest entries.
#[derive(Debug)]
struct LruCache<T> {
    young: HashMap<u64, T>,
    old: HashMap<u64, T>,
}

impl<T> Default for LruCache<T> {
    fn default() -> Self {
        LruCache { young: HashMap::new(), old: HashMap::new() }
    }
}

impl<T: Clone> LruCache<T> {
    fn get(&self, key: u64) -> Option<T> {
        self.young.get(&key).or_else(|| self.old.get(&key)).cloned()
    }

    fn put(&mut self, key: u64, value: T) {
        self.young.insert(key, value);
        if self.young.len() >= CACHE_SIZE / 2 {
            self.old = std::mem::take(&mut self.young);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVENT: Occurrence<'static> =
        Occurrence { object: "a", field_path: "", kind: "Warning", reason: "Unhealthy", message: "no" };

    /// Returns the time `seconds` after an arbitrary start.
    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + seconds).unwrap()
    }

    #[test]
    fn equal_events_are_counted_and_different_ones_are_not() {
        let mut correlator = Correlator::default();
        let first = correlator.correlate(&EVENT, at(0)).unwrap();
        assert_eq!((first.count, first.first, first.combined), (1, at(0), false));
        assert_eq!(correlator.correlate(&EVENT, at(0)), Some(Series { count: 2, ..first }), "in the same moment");
        for (case, other) in [
            ("object", Occurrence { object: "b", ..EVENT }),
            ("container", Occurrence { field_path: "spec.containers{c}", ..EVENT }),
            ("type", Occurrence { kind: "Normal", ..EVENT }),
            ("reason", Occurrence { reason: "Killing", ..EVENT }),
            ("message", Occurrence { message: "yes", ..EVENT }),
        ] {
            assert_eq!(correlator.correlate(&other, at(1)).unwrap().count, 1, "another {case}");
        }
        assert_eq!(correlator.correlate(&EVENT, at(86_400)), Some(Series { count: 3, ..first }), "a day later");
    }

    #[test]
    fn similar_events_are_aggregated() {
        let mut correlator = Correlator::default();
        // Returns whether the event is combined with others, and the count of its series.
        let mut emit = |message: &str, seconds| {
            let series = correlator.correlate(&Occurrence { message, ..EVENT }, at(seconds)).unwrap();
            (series.combined, series.count)
        };
        for n in 0..9 {
            assert_eq!(emit(&n.to_string(), n), (false, 1), "message {n}");
        }
        // Aggregation begins with the tenth distinct message.
        assert_eq!(emit("9", 9), (true, 1));
        assert_eq!(emit("10", 10), (true, 2));
        // The repeated "10" is not aggregated, so it starts a series of its own.
        assert_eq!(emit("10", 11), (false, 1), "a repeated message does not count as new");
        // A gap of exactly `AGGREGATE_INTERVAL` (600 s) continues the aggregate, and a longer gap ends it.
        assert_eq!(emit("11", 11 + 600), (true, 3));
        assert_eq!(emit("12", 11 + 600 + 601), (false, 1), "after a pause");
    }

    #[test]
    fn events_are_rate_limited_per_object() {
        let mut correlator = Correlator::default();
        // Emits 100 events at once, and returns how many pass the spam filter.
        let mut emit = |seconds| (0..100).filter(|_| correlator.correlate(&EVENT, at(seconds)).is_some()).count();
        // The burst passes, then nothing until the first refill at 300 s. A day later, the bucket is full again.
        assert_eq!([0, 299, 301, 86_400].map(&mut emit), [25, 0, 1, 25]);
        let last = correlator.correlate(&EVENT, at(86_400 + 300)).unwrap();
        // This is the event after four batches of 100.
        assert_eq!(last.count, 401, "suppressed events are counted");
        assert!(correlator.correlate(&Occurrence { object: "b", ..EVENT }, at(0)).is_some(), "another object");
    }

    #[test]
    fn cache_keeps_most_recently_used_events() {
        let mut recent = LruCache::default();
        // Key 7 is used all the time, so it must survive along with the latest keys.
        for key in 0..10_000 {
            recent.put(7, 7);
            recent.put(key, key);
        }
        assert!(recent.young.len() + recent.old.len() <= CACHE_SIZE);
        // The cache keeps at least the latest 2,048 keys, so key 8,500 must be present. It keeps at most the latest
        // 4,096 keys, so key 1,000 must be gone.
        assert_eq!([7, 9_999, 8_500, 1_000].map(|key| recent.get(key)), [Some(7), Some(9_999), Some(8_500), None]);
    }
}
