//! The watch cache of one resource, without IO: its current objects in key order and a history of recent events.
//!
//! The history is bounded in bytes, because a client can write large objects quickly, and by age, because an idle
//! resource needs little of it. A watcher that falls behind gets 410 and lists again: events are never skipped or
//! coalesced. Nothing else may retain events: a watcher has a cursor into the history, not a queue.

use super::codec::Stored;
use super::etcd::RangeSummary;
use super::weight::Weights;
use api_resources::protobuf;
use api_resources::resource::Resource;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Time for which a watch can resume from an event, budget permitting. As upstream, it exceeds the bookmark interval.
pub const FRESH_DURATION: Duration = Duration::from_secs(75);
/// Memory budget of a resource's history in bytes.
pub const BUDGET: usize = 32 << 20;
/// Number of events in a history, so that a burst of small objects does not fill the whole [`BUDGET`].
const CAPACITY: usize = 4096;
/// A large resource gets its own size and count divided by this as limits: the history has to outlast a list.
const SHARE: usize = 4;
/// Budget in bytes once the oldest event is older than [`FRESH_DURATION`]: a few hundred typical events.
const OLD_BUDGET: usize = 2 << 20;
/// Approximate size of an event in bytes, excluding its objects.
const OVERHEAD: usize = 1 << 10;
/// Objects of at least this many bytes are sent without copying. Smaller ones are copied into one shared frame.
const LARGE: usize = 64 << 10;
/// Byte limit of a batch of events. It bounds the memory that a slow watcher pins.
const BATCH: usize = 256 << 10;

/// The `type` of a watch event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The object was created or started matching the selector.
    Added,
    Modified,
    /// The object was deleted or stopped matching the selector.
    Deleted,
}

impl EventKind {
    pub fn name(self) -> &'static str {
        match self {
            EventKind::Added => "ADDED",
            EventKind::Modified => "MODIFIED",
            EventKind::Deleted => "DELETED",
        }
    }
}

/// An encoded event as prefix, object and suffix. A small event is entirely in the first part.
pub type Frame = [Bytes; 3];

/// One change. Its encodings are computed lazily and shared by all watchers.
#[derive(Debug)]
pub struct Event {
    pub revision: i64,
    /// The new state; `None` for a deletion.
    pub object: Option<Arc<Stored>>,
    /// The old state; `None` for a creation.
    pub previous: Option<Arc<Stored>>,
    /// The old state with this event's revision, as sent in DELETED events.
    tombstone: OnceLock<Box<Stored>>,
    frames: [OnceLock<Bytes>; 3],
    messages: [OnceLock<Bytes>; 3],
    at: Instant,
    /// Bytes retained by this event alone.
    size: AtomicUsize,
    /// Sum of `size` over all live events of the cache.
    held: Arc<AtomicUsize>,
}

impl Event {
    fn new(
        revision: i64,
        object: Option<Arc<Stored>>,
        previous: Option<Arc<Stored>>,
        at: Instant,
        held: Arc<AtomicUsize>,
    ) -> Arc<Self> {
        let (tombstone, frames, messages, size) = Default::default();
        let event = Self { revision, object, previous, tombstone, frames, messages, at, size, held };
        // The new state is in the cache anyway. Once replaced, it is charged to the next event as `previous`.
        event.charge(OVERHEAD + event.previous.as_ref().map_or(0, |previous| previous.size()));
        Arc::new(event)
    }

    fn charge(&self, bytes: usize) {
        self.size.fetch_add(bytes, Ordering::Relaxed);
        self.held.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the event type for a watcher with this filter, or `None` if it does not see the event.
    pub fn kind_for(&self, matches: impl Fn(&Stored) -> bool) -> Option<EventKind> {
        let before = self.previous.as_ref().is_some_and(|o| matches(o));
        let after = self.object.as_ref().is_some_and(|o| matches(o));
        match (before, after) {
            (false, false) => None,
            (false, true) => Some(EventKind::Added),
            (true, true) => Some(EventKind::Modified),
            (true, false) => Some(EventKind::Deleted),
        }
    }

    /// Returns the object to send. For DELETED that is the last matching state, with this event's revision.
    fn object_for(&self, kind: EventKind) -> Option<&Stored> {
        match (kind, &self.previous) {
            (EventKind::Deleted, Some(previous)) => Some(self.tombstone.get_or_init(|| {
                let tombstone = Stored::clone(previous).with_revision(self.revision);
                self.charge(tombstone.json.len());
                Box::new(tombstone)
            })),
            _ => self.object.as_deref(),
        }
    }

    pub fn json(&self, kind: EventKind) -> Bytes {
        self.object_for(kind).map(|object| object.json.clone()).unwrap_or_default()
    }

    /// Encodes the event for a JSON watch.
    pub fn frame(&self, kind: EventKind) -> Frame {
        self.joined(&self.frames[kind as usize], || Some(frame(kind.name(), self.json(kind)))).unwrap_or_default()
    }

    /// Encodes the event for a protobuf watch; `None` if the kind has no protobuf encoding.
    pub fn protobuf_frame(&self, res: &Resource, kind: EventKind) -> Option<Frame> {
        self.joined(&self.messages[kind as usize], || {
            let message = self.object_for(kind)?.message(res)?;
            let [head, tail] = protobuf::watch_framing(kind.name(), &res.api_version(), res.kind(), message.len());
            Some([head.into(), message, tail.into()])
        })
    }

    /// Concatenates and caches a frame, unless its object is large.
    fn joined(&self, cached: &OnceLock<Bytes>, make: impl FnOnce() -> Option<Frame>) -> Option<Frame> {
        let whole = |frame: &Bytes| [frame.clone(), Bytes::new(), Bytes::new()];
        if let Some(frame) = cached.get() {
            return Some(whole(frame));
        }
        let parts = make()?;
        if parts[1].len() >= LARGE {
            return Some(parts);
        }
        let join = || {
            let joined = Bytes::from(parts.concat());
            self.charge(joined.len());
            joined
        };
        Some(whole(cached.get_or_init(join)))
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        self.held.fetch_sub(*self.size.get_mut(), Ordering::Relaxed);
    }
}

/// One line of a watch stream.
pub fn frame(kind: &str, json: Bytes) -> Frame {
    [format!("{{\"type\":\"{kind}\",\"object\":").into(), json, Bytes::from_static(b"}\n")]
}

/// The requested revision is no longer in the history.
#[derive(Debug, PartialEq, Eq)]
pub struct TooOld;

/// Objects and recent events of one resource. A cursor is the sequence number of an event.
#[derive(Debug, Default)]
pub struct Cache {
    items: BTreeMap<String, Arc<Stored>>,
    /// Total size of the objects' JSON.
    bytes: u64,
    weights: Weights,
    history: VecDeque<Arc<Event>>,
    /// Cursor of the oldest event in the history.
    first: u64,
    /// Every event after this revision is in the history.
    floor: i64,
    /// Everything up to this revision has been applied.
    revision: i64,
    /// Bytes retained by live events.
    held: Arc<AtomicUsize>,
}

impl Cache {
    /// Replaces the contents after a relist and invalidates all cursors.
    pub fn reset(&mut self, items: impl IntoIterator<Item = (String, Arc<Stored>)>, revision: i64) {
        self.items = items.into_iter().collect();
        self.bytes = self.items.values().map(|object| object.json.len() as u64).sum();
        self.weights = Weights::default();
        self.items.values().for_each(|object| self.weights.add(object));
        self.revision = revision;
        self.clear_history();
    }

    /// Clears the history and invalidates all cursors, but keeps the objects.
    pub fn clear_history(&mut self) {
        // Skip one number, so that a cursor at the end of the old history is invalid too.
        self.first += self.history.len() as u64 + 1;
        self.history.clear();
        self.floor = self.revision;
    }

    /// Records a create or update.
    pub fn put(&mut self, key: String, object: Arc<Stored>, now: Instant) {
        let revision = object.revision;
        self.bytes += object.json.len() as u64;
        let previous = self.items.insert(key, object.clone());
        self.bytes -= previous.as_ref().map_or(0, |old| old.json.len() as u64);
        self.weights.add(&object);
        if let Some(old) = &previous {
            self.weights.remove(old);
        }
        self.push(Event::new(revision, Some(object), previous, now, self.held.clone()));
    }

    pub fn remove(&mut self, key: &str, revision: i64, now: Instant) {
        if let Some(previous) = self.items.remove(key) {
            self.bytes -= previous.json.len() as u64;
            self.weights.remove(&previous);
            self.push(Event::new(revision, None, Some(previous), now, self.held.clone()));
        }
        self.advance(revision);
    }

    fn push(&mut self, event: Arc<Event>) {
        let now = event.at;
        self.revision = self.revision.max(event.revision);
        self.history.push_back(event);
        self.trim(now);
    }

    /// Drops the oldest events until the others are within the budget.
    pub fn trim(&mut self, now: Instant) {
        let budget = BUDGET.max(usize::try_from(self.bytes).unwrap_or(usize::MAX) / SHARE);
        let capacity = CAPACITY.max(self.items.len() / SHARE);
        while let Some(oldest) = self.history.front() {
            let fresh = now.saturating_duration_since(oldest.at) < FRESH_DURATION;
            let budget = if fresh { budget } else { OLD_BUDGET };
            if self.history.len() <= capacity && self.held.load(Ordering::Relaxed) <= budget {
                return;
            }
            self.floor = oldest.revision;
            self.first += 1;
            self.history.pop_front();
        }
    }

    /// Returns the time at which an idle cache next needs trimming.
    pub fn trim_at(&self) -> Option<Instant> {
        let oldest = self.history.front().filter(|_| self.held.load(Ordering::Relaxed) > OLD_BUDGET)?;
        Some(oldest.at + FRESH_DURATION)
    }

    /// Advances the revision after a progress notification.
    pub fn advance(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
    }

    /// Returns the revision up to which all changes are applied.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns true if the cache is at least as new as `extent`. Once it has reached the newest existing key, it can
    /// only be missing deletions, so an equal key count means equal contents.
    pub fn covers(&self, summary: RangeSummary) -> bool {
        self.revision >= summary.store || (self.revision >= summary.newest && self.items.len() == summary.count)
    }

    pub fn get(&self, key: &str) -> Option<Arc<Stored>> {
        self.items.get(key).cloned()
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns the total size of the objects' JSON.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn weight(&self, namespace: &str) -> usize {
        self.weights.of(namespace)
    }

    /// The objects whose key starts with `prefix`, in key order. It is empty, or a namespace and a slash.
    pub fn range(&self, prefix: &str) -> impl Iterator<Item = &Arc<Stored>> {
        // '0' follows '/'. With both ends known, the keys between them need not be read.
        let end = prefix.strip_suffix('/').map(|namespace| format!("{namespace}0"));
        debug_assert!(end.is_some() || prefix.is_empty(), "{prefix:?}");
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.items.range::<str, _>((Bound::Included(prefix), end)).map(|(_, object)| object)
    }

    /// Returns the cursor after the newest event.
    pub fn end_cursor(&self) -> u64 {
        self.first + self.history.len() as u64
    }

    /// Returns the oldest revision that a watch can resume from.
    pub fn oldest_revision(&self) -> i64 {
        self.floor
    }

    /// Returns the cursor of the first event after `revision`.
    pub fn cursor_after(&self, revision: i64) -> Result<u64, TooOld> {
        if revision < self.floor {
            return Err(TooOld);
        }
        Ok(self.first + self.history.partition_point(|e| e.revision <= revision) as u64)
    }

    /// Returns up to `limit` events, fewer if they are large, and the next cursor.
    pub fn events(&self, cursor: u64, limit: usize) -> Result<(Vec<Arc<Event>>, u64), TooOld> {
        let skip = usize::try_from(cursor.checked_sub(self.first).ok_or(TooOld)?).map_err(|_| TooOld)?;
        let mut size = 0;
        let has_room = |event: &&Arc<Event>| {
            let latest = event.object.as_ref().or(event.previous.as_ref());
            let before = size;
            size += latest.map_or(0, |object| object.json.len());
            before < BATCH
        };
        let events: Vec<_> = self.history.iter().skip(skip).take(limit).take_while(has_room).cloned().collect();
        let next = cursor + events.len() as u64;
        Ok((events, next))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::codec;

    fn object(name: &str, revision: i64, color: &str) -> Arc<Stored> {
        let res = crate::testing::lookup("", "v1", "configmaps").expect("a built-in resource");
        let object = codec::encode(res, json!({"metadata": {"name": name}}), revision);
        Arc::new(Stored { fields: vec![("color", color.to_string())], ..object })
    }

    fn is_red(o: &Stored) -> bool {
        o.fields.iter().any(|(_, v)| v == "red")
    }

    #[test]
    fn entering_and_leaving_a_selection() {
        let now = Instant::now();
        let mut cache = Cache::default();
        cache.reset([("a".to_string(), object("a", 5, "blue"))], 7);
        cache.put("a".into(), object("a", 8, "red"), now);
        cache.put("a".into(), object("a", 9, "red"), now);
        cache.put("a".into(), object("a", 10, "blue"), now);
        cache.put("a".into(), object("a", 11, "blue"), now);
        cache.remove("a", 12, now);
        let cursor = cache.cursor_after(7).expect("in the history");
        let (events, next) = cache.events(cursor, 100).expect("in the history");
        let kinds: Vec<_> = events.iter().map(|e| e.kind_for(is_red)).collect();
        assert_eq!(kinds, [Some(EventKind::Added), Some(EventKind::Modified), Some(EventKind::Deleted), None, None]);
        assert_eq!(next, cache.end_cursor());
        let left = String::from_utf8(events[2].frame(EventKind::Deleted).concat()).expect("text");
        assert_eq!(
            left,
            "{\"type\":\"DELETED\",\"object\":{\"metadata\":{\"resourceVersion\":\"10\",\"name\":\"a\"}}}\n"
        );
        let everything: Vec<_> = events.iter().filter_map(|e| e.kind_for(|_| true)).collect();
        assert_eq!(
            everything,
            [EventKind::Modified, EventKind::Modified, EventKind::Modified, EventKind::Modified, EventKind::Deleted]
        );
    }

    /// Builds a cache in which one object of `size` bytes was written `times` times.
    fn written(times: i64, size: usize, now: Instant) -> Cache {
        let res = crate::testing::lookup("", "v1", "configmaps").expect("a built-in resource");
        let object = codec::encode(res, json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(size)}}), 0);
        let mut cache = Cache::default();
        for revision in 1..=times {
            cache.put("a".into(), Arc::new(object.clone().with_revision(revision)), now);
        }
        cache
    }

    #[test]
    fn cursors_expire() {
        let now = Instant::now();
        let mut cache = Cache::default();
        cache.reset([], 7);
        assert_eq!(cache.cursor_after(6), Err(TooOld));
        assert!(cache.cursor_after(7).is_ok());
        cache.put("a".into(), object("a", 10_000, "red"), now);
        let end = cache.end_cursor();
        cache.reset([], 10_001);
        assert!(cache.events(end, 1).is_err(), "a reset loses what happened in between");
        assert_eq!(cache.events(cache.end_cursor(), 1).map(|(e, _)| e.len()), Ok(0));
        let end = cache.end_cursor();
        cache.clear_history();
        assert!(cache.events(end, 1).is_err(), "watchers must not resume across the gap");
    }

    #[test]
    fn history_is_bounded_by_size_and_age() {
        let now = Instant::now();
        // writes, object size, events retained while fresh, events retained afterwards
        for (times, size, fresh, old) in [(100, 1 << 20, 31, 1), (10_000, 100, 4_096, 1_760), (100, 100, 100, 100)] {
            let mut cache = written(times, size, now);
            let left = |cache: &Cache| {
                cache.end_cursor() - cache.cursor_after(cache.oldest_revision()).expect("where it begins")
            };
            assert!(left(&cache).abs_diff(fresh) <= fresh / 10, "{} of {times} with {size} bytes", left(&cache));
            assert_eq!(cache.cursor_after(cache.oldest_revision() - 1), Err(TooOld));
            assert_eq!(cache.trim_at().is_some(), old < fresh);
            cache.trim(now + FRESH_DURATION - Duration::from_millis(1));
            assert!(left(&cache).abs_diff(fresh) <= fresh / 10);
            cache.trim(now + FRESH_DURATION);
            assert!(left(&cache).abs_diff(old) <= old / 10, "{} of {times} with {size} bytes", left(&cache));
            assert_eq!(cache.trim_at(), None);
        }
    }

    #[test]
    fn history_budget_scales_with_cache_size() {
        let now = Instant::now();
        let mut cache = Cache::default();
        let large = codec::encode(
            crate::testing::lookup("", "v1", "configmaps").expect("a built-in resource"),
            json!({"metadata": {"name": "a"}, "data": {"k": "x".repeat(1 << 20)}}),
            0,
        );
        for revision in 1..=200 {
            cache.put(revision.to_string(), Arc::new(large.clone().with_revision(revision)), now);
        }
        for revision in 1..=36 {
            cache.remove(&revision.to_string(), 200 + revision, now);
        }
        assert!(cache.cursor_after(200).is_ok(), "a watch from a large list can still resume");
    }

    #[test]
    fn frames_are_accounted_until_events_are_dropped() {
        let mut cache = written(3, 10_000, Instant::now());
        let held = |cache: &Cache| cache.held.load(Ordering::Relaxed);
        let before = held(&cache);
        assert!((2 * 10_000..3 * 10_000).contains(&before), "two superseded versions are retained: {before}");
        let (events, _) = cache.events(0, 100).expect("in the history");
        for event in events.iter().chain(&events) {
            assert!(event.frame(EventKind::Modified)[1].is_empty(), "the frame is contiguous");
        }
        assert!((3 * 10_000..4 * 10_000).contains(&(held(&cache) - before)), "each encoding is cached once");
        drop(events);
        cache.clear_history();
        assert_eq!(held(&cache), 0);
    }

    #[test]
    fn large_objects_are_not_copied() {
        let cache = written(3, 2 * BATCH, Instant::now());
        let (events, next) = cache.events(1, 100).expect("in the history");
        assert_eq!((events.len(), next), (1, 2), "one at a time");
        let before = cache.held.load(Ordering::Relaxed);
        let [head, text, tail] = events[0].frame(EventKind::Modified);
        let object = events[0].object.as_ref().expect("written");
        assert_eq!(
            (&*head, text.as_ptr(), &*tail),
            (&b"{\"type\":\"MODIFIED\",\"object\":"[..], object.json.as_ptr(), &b"}\n"[..])
        );
        assert_eq!(cache.held.load(Ordering::Relaxed), before);
    }

    #[test]
    fn ranges_and_revisions() {
        let mut cache = Cache::default();
        cache.reset(
            [
                ("a/x".into(), object("x", 1, "")),
                ("a/y".into(), object("y", 2, "")),
                ("a-b/z".into(), object("z", 3, "")),
                ("a0/z".into(), object("z", 3, "")),
                ("ab/z".into(), object("z", 3, "")),
            ],
            3,
        );
        assert_eq!(cache.range("a/").map(|o| o.name.as_str()).collect::<Vec<_>>(), ["x", "y"]);
        assert_eq!(cache.range("").count(), 5);
        cache.advance(9);
        cache.advance(4);
        assert_eq!(cache.revision(), 9);
    }

    /// Checks every sequence of four changes to two keys, at every step.
    #[test]
    fn a_cache_that_covers_an_extent_shows_that_state() {
        let now = Instant::now();
        let changes = ["put a", "put b", "remove a", "remove b"];
        for history in 0..changes.len().pow(4) {
            let mut states = vec![Cache::default()];
            for step in 0..4 {
                let revision = i64::from(step) + 1;
                let mut next = Cache::default();
                let last = &states[states.len() - 1];
                next.reset(last.range("").map(|o| (o.name.clone(), o.clone())), last.revision());
                match changes[history / changes.len().pow(step) % changes.len()].split_once(' ') {
                    Some(("put", key)) => next.put(key.into(), object(key, revision, ""), now),
                    Some((_, key)) => next.remove(key, revision, now),
                    None => unreachable!("every change has a key"),
                }
                states.push(next);
            }
            let contents = |cache: &Cache| cache.range("").map(|o| (o.name.clone(), o.revision)).collect::<Vec<_>>();
            for (store, now) in (0..).zip(&states) {
                let newest = now.range("").map(|o| o.revision).max().unwrap_or_default();
                let summary = RangeSummary { store, newest, count: now.len() };
                assert!(now.covers(summary));
                for earlier in &states[..states.len().min(store as usize)] {
                    assert!(
                        !earlier.covers(summary) || contents(earlier) == contents(now),
                        "history {history}: {summary:?}"
                    );
                }
            }
        }
    }
}
