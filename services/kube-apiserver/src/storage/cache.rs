//! The watch cache of one resource, without IO: its current objects in key order and a history of recent events.
//!
//! The history is bounded in bytes, because a client can write large objects quickly, and by age, because an idle
//! resource needs little of it. A watcher that falls behind gets 410 and lists again: events are never skipped or
//! coalesced. Nothing else may retain events: a watcher has a cursor into the history, not a queue.

use super::codec::Stored;
use super::dispatch::Dispatcher;
use super::etcd::RangeSummary;
use super::scope::{Scope, key_of, node_of};
use super::weight::Weights;
use api_resources::protobuf;
use api_resources::resource::Resource;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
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

/// The beginning of a scope's objects, in key order.
#[derive(Debug)]
pub struct Listing {
    pub objects: Vec<Arc<Stored>>,
    /// Their number without a limit.
    pub total: usize,
    pub revision: i64,
}

/// Orders objects by their keys, without a copy of those.
#[derive(Debug)]
struct ByKey(Arc<Stored>);

impl Ord for ByKey {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        key_of(&self.0).cmp(key_of(&other.0))
    }
}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ByKey {}

/// Objects and recent events of one resource. A cursor is the sequence number of an event.
#[derive(Debug, Default)]
pub struct Cache {
    items: BTreeMap<String, Arc<Stored>>,
    by_node: HashMap<String, BTreeSet<ByKey>>,
    pub(super) dispatcher: Dispatcher,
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
        let items: BTreeMap<_, _> = items.into_iter().collect();
        self.bytes = 0;
        self.weights = Weights::default();
        self.by_node.clear();
        items.values().for_each(|object| self.index(object));
        self.items = items;
        self.revision = revision;
        self.clear_history();
    }

    /// Clears the history and invalidates all cursors, but keeps the objects.
    pub fn clear_history(&mut self) {
        // Skip one number, so that a cursor at the end of the old history is invalid too.
        self.first += self.history.len() as u64 + 1;
        self.history.clear();
        self.floor = self.revision;
        self.dispatcher.restart_at(self.first);
    }

    /// Records a create or update.
    pub fn put(&mut self, key: String, object: Arc<Stored>, now: Instant) {
        self.dispatch(&key, &object);
        let previous = self.items.get(&key).cloned();
        if let Some(old) = &previous {
            self.dispatch(&key, old);
            self.unindex(old);
        }
        self.index(&object);
        self.items.insert(key, object.clone());
        self.push(Event::new(object.revision, Some(object), previous, now, self.held.clone()));
    }

    pub fn remove(&mut self, key: &str, revision: i64, now: Instant) {
        if let Some(previous) = self.items.remove(key) {
            self.dispatch(key, &previous);
            self.unindex(&previous);
            self.push(Event::new(revision, None, Some(previous), now, self.held.clone()));
        }
        self.advance(revision);
    }

    /// Tells the watchers of an object's state about the event that is pushed next.
    fn dispatch(&mut self, key: &str, state: &Stored) {
        self.dispatcher.dispatch(key, state, self.end_cursor(), self.first);
    }

    fn index(&mut self, object: &Arc<Stored>) {
        self.bytes += object.json.len() as u64;
        self.weights.add(object);
        if let Some(node) = node_of(object) {
            self.by_node.entry(node.to_owned()).or_default().insert(ByKey(object.clone()));
        }
    }

    fn unindex(&mut self, object: &Arc<Stored>) {
        self.bytes -= object.json.len() as u64;
        self.weights.remove(object);
        if let Some(node) = node_of(object)
            && let Some(bound) = self.by_node.get_mut(node)
        {
            bound.remove(&ByKey(object.clone()));
            if bound.is_empty() {
                self.by_node.remove(node);
            }
        }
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
    pub fn range(&self, prefix: &str) -> impl Iterator<Item = &Arc<Stored>> + use<'_> {
        self.range_from(prefix, "")
    }

    /// Like [`Self::range`], without the keys before `start`.
    fn range_from(&self, prefix: &str, start: &str) -> impl Iterator<Item = &Arc<Stored>> + use<'_> {
        // '0' follows '/'. With both ends known, the keys between them need not be read.
        let end = prefix.strip_suffix('/').map(|namespace| format!("{namespace}0"));
        debug_assert!(end.is_some() || prefix.is_empty(), "{prefix:?}");
        let start = prefix.max(start);
        let start = end.as_deref().map_or(start, |end| start.min(end));
        let end = end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        self.items.range::<str, _>((Bound::Included(start), end)).map(|(_, object)| object)
    }

    /// The objects of a scope from the key `start` on, in key order.
    pub fn objects<'a>(&'a self, scope: &Scope, start: &'a str) -> Box<dyn Iterator<Item = &'a Arc<Stored>> + 'a> {
        let is_late = move |object: &&Arc<Stored>| key_of(object).ge(start.bytes());
        match scope {
            Scope::All => Box::new(self.range_from("", start)),
            Scope::Namespace(namespace) => Box::new(self.range_from(&format!("{namespace}/"), start)),
            Scope::Node(node) => Box::new(self.by_node.get(node).into_iter().flatten().map(|it| &it.0).filter(is_late)),
            Scope::Key(key) => Box::new(self.items.get(key).into_iter().filter(is_late)),
        }
    }

    /// Returns up to `limit` of [`Self::objects`] as they were at `revision`, or are now.
    ///
    /// The history gives what upstream keeps snapshots for: an object is either unchanged since then, or its state is
    /// the `previous` of a later event. `None` if the history does not cover the revision.
    pub fn list(&self, scope: &Scope, start: &str, revision: Option<i64>, limit: usize) -> Option<Listing> {
        let revision = revision.unwrap_or(self.revision);
        if !(self.floor..=self.revision).contains(&revision) {
            return None;
        }
        let is_listed = |object: &&Arc<Stored>| scope.contains(object) && key_of(object).ge(start.bytes());
        let later = self.history.range(self.history.partition_point(|event| event.revision <= revision)..);
        let added = later.clone().filter_map(|event| event.object.as_ref()).filter(is_listed).count();
        let replaced: Vec<_> = later.filter_map(|event| event.previous.as_ref()).filter(is_listed).collect();
        let existed = |object: &&Arc<Stored>| object.revision <= revision;
        let mut objects: Vec<_> = self.objects(scope, start).filter(existed).take(limit).cloned().collect();
        let total = match objects.len() < limit {
            true => objects.len() + replaced.iter().copied().filter(existed).count(),
            false => self.objects(scope, start).count() + replaced.len() - added,
        };
        if !replaced.is_empty() {
            objects.extend(replaced.into_iter().filter(existed).cloned());
            objects.sort_by(|a, b| key_of(a).cmp(key_of(b)));
            objects.truncate(limit);
        }
        Some(Listing { objects, total, revision })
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

    /// Returns up to `limit` events, fewer if they are large, and the next cursor. Those that do not touch the scope
    /// are left out, and may have expired, unless they precede its first subscription.
    pub fn events(&self, scope: &Scope, cursor: u64, limit: usize) -> Result<(Vec<Arc<Event>>, u64), TooOld> {
        match self.dispatcher.cursors(scope, cursor) {
            Some(cursors) => self.batch(cursors, limit),
            None if cursor < self.first => Err(TooOld),
            None => self.batch(cursor..self.end_cursor(), limit),
        }
    }

    fn batch(&self, cursors: impl Iterator<Item = u64>, limit: usize) -> Result<(Vec<Arc<Event>>, u64), TooOld> {
        let mut events = Vec::new();
        let mut size = 0;
        for cursor in cursors {
            if events.len() == limit || size >= BATCH {
                return Ok((events, cursor));
            }
            let index = cursor.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
            let event = index.and_then(|index| self.history.get(index)).ok_or(TooOld)?;
            size += event.object.as_ref().or(event.previous.as_ref()).map_or(0, |object| object.json.len());
            events.push(event.clone());
        }
        Ok((events, self.end_cursor()))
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
        let (events, next) = cache.events(&Scope::All, cursor, 100).expect("in the history");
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
        assert!(cache.events(&Scope::All, end, 1).is_err(), "a reset loses what happened in between");
        assert_eq!(cache.events(&Scope::All, cache.end_cursor(), 1).map(|(e, _)| e.len()), Ok(0));
        let end = cache.end_cursor();
        cache.clear_history();
        assert!(cache.events(&Scope::All, end, 1).is_err(), "watchers must not resume across the gap");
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
        let (events, _) = cache.events(&Scope::All, 0, 100).expect("in the history");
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
        let (events, next) = cache.events(&Scope::All, 1, 100).expect("in the history");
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

    fn pod(key: &str, node: &str, revision: i64) -> Arc<Stored> {
        let (namespace, name) = key.split_once('/').expect("a key");
        let pod = json!({"metadata": {"namespace": namespace, "name": name}, "spec": {"nodeName": node}});
        Arc::new(codec::encode(crate::testing::lookup("", "v1", "pods").expect("a built-in resource"), pod, revision))
    }

    /// Writes a pod, or removes it if there is no node.
    fn change(cache: &mut Cache, key: &str, node: Option<&str>) {
        let revision = cache.revision() + 1;
        match node {
            Some(node) => cache.put(key.into(), pod(key, node, revision), Instant::now()),
            None => cache.remove(key, revision, Instant::now()),
        }
    }

    #[test]
    fn a_change_wakes_as_few_watchers_in_a_large_cluster_as_in_a_small_one() {
        for size in [3, 3000] {
            let mut cache = Cache::default();
            let scopes =
                |n| [Scope::Node(format!("n{n}")), Scope::Namespace(format!("s{n}")), Scope::Key(format!("s{n}/p"))];
            let scopes: Vec<Scope> = (0..size).flat_map(scopes).chain([Scope::All]).collect();
            scopes.iter().for_each(|scope| drop(cache.dispatcher.subscribe(scope, 0)));
            change(&mut cache, "s1/p", Some(""));
            assert_eq!(cache.dispatcher.take_due().len(), 3, "no node has it yet");
            change(&mut cache, "s1/p", Some("n2"));
            change(&mut cache, "s1/p", None);
            assert_eq!(cache.dispatcher.take_due().len(), 2 * 4);
            let read = |scope| cache.events(scope, 0, 100).expect("in the history").0.len();
            assert_eq!(scopes.iter().map(read).sum::<usize>(), 3 + 2 * 4);

            scopes.iter().for_each(|scope| cache.dispatcher.unsubscribe(scope));
            cache.dispatcher.make_all_due();
            assert!(cache.dispatcher.take_due().is_empty() && cache.by_node.is_empty(), "nothing is left behind");
        }
    }

    #[test]
    fn a_watcher_expires_only_with_an_event_of_its_scope() {
        let mut cache = Cache::default();
        let [quiet, late] = ["quiet", "late"].map(|node| Scope::Node(node.into()));
        change(&mut cache, "a/early", Some("quiet"));
        let _receivers = [&quiet, &late].map(|scope| cache.dispatcher.subscribe(scope, 1));
        assert_eq!(cache.events(&quiet, 0, 100).map(|(events, _)| events.len()), Ok(1), "it precedes the subscription");
        change(&mut cache, "a/missed", Some("late"));
        (0..=CAPACITY).for_each(|_| change(&mut cache, "a/busy", Some("busy")));
        let read = |cache: &Cache, scope, cursor| cache.events(scope, cursor, 100).map(|(events, _)| events.len());
        assert_eq!([read(&cache, &quiet, 1), read(&cache, &quiet, 0)], [Ok(0), Err(TooOld)]);
        assert_eq!(read(&cache, &late, 1), Err(TooOld));
        change(&mut cache, "a/missed", None);
        assert_eq!([read(&cache, &late, 1), read(&cache, &late, 2)], [Err(TooOld), Ok(1)]);
        let end = cache.end_cursor();
        cache.clear_history();
        assert_eq!(read(&cache, &quiet, end), Err(TooOld), "the gap may hide any event");
    }

    /// Checks sequences of four changes, at every revision, against a copy of that time.
    #[test]
    fn lists_of_earlier_revisions_show_that_state() {
        let keys = ["a-b/x", "a/x", "a/y"];
        let changes: Vec<_> =
            keys.iter().flat_map(|key| [(*key, Some("m")), (*key, Some("n")), (*key, None)]).collect();
        let pods: Vec<Vec<_>> =
            (2..6).map(|at| changes.iter().map(|(key, node)| node.map(|node| pod(key, node, at))).collect()).collect();
        let scopes = [Scope::All, Scope::Namespace("a".into()), Scope::Node("n".into()), Scope::Key("a/x".into())];
        let pages = [("", usize::MAX), ("", 1), ("a-b/x\0", 2), ("a/x\0", 1), ("b", 1)];
        let first = pod("a/x", "n", 1);
        // The step is coprime with the number of changes.
        for history in (0..changes.len().pow(4)).step_by(7) {
            let mut cache = Cache::default();
            cache.reset([("a/x".to_owned(), first.clone())], 1);
            let mut states = vec![vec![first.clone()]];
            for (step, pods) in (0..).zip(&pods) {
                let chosen = history / changes.len().pow(step) % changes.len();
                match &pods[chosen] {
                    Some(pod) => cache.put(changes[chosen].0.into(), pod.clone(), Instant::now()),
                    None => cache.remove(changes[chosen].0, i64::from(step) + 2, Instant::now()),
                }
                states.push(cache.range("").cloned().collect());
            }
            for ((revision, state), scope) in (1..).zip(&states).flat_map(|at| scopes.iter().map(move |it| (at, it))) {
                for (start, limit) in pages {
                    let is_listed = |pod: &&Arc<Stored>| scope.contains(pod) && key_of(pod).ge(start.bytes());
                    let all: Vec<_> = state.iter().filter(is_listed).map(Arc::as_ptr).collect();
                    let listing = cache.list(scope, start, Some(revision), limit).expect("in the history");
                    let found: Vec<_> = listing.objects.iter().map(Arc::as_ptr).collect();
                    let expected = (&all[..limit.min(all.len())], all.len());
                    assert_eq!((&*found, listing.total), expected, "{history} at {revision}: {scope:?} {start:?}");
                }
            }
            assert!([0, 6].iter().all(|at| cache.list(&Scope::All, "", Some(*at), 1).is_none()));
        }
    }
}
