//! The key index: the revisions at which each key changed. Pure and in memory; values stay on disk.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

use parking_lot::Mutex;

use super::KeyRange;
use crate::schema::Revision;

/// Bounds the time for which [`Index::few_changes`] holds writers up to some milliseconds.
const MAX_SEARCHED_KEYS: usize = 100_000;
/// Beyond this many, reading records one by one is no longer much cheaper than reading all.
const FEW_CHANGES: usize = 1000;
/// The number of lists that can be read in pages at once without counting again.
const MAX_COUNTS: usize = 128;

/// A change of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeyRevision {
    main: i64,
    sub: u32,
    tombstone: bool,
}

impl KeyRevision {
    fn revision(self) -> Revision {
        Revision { main: self.main, sub: self.sub }
    }
}

/// The changes of a key, oldest first, and the counters for the next one.
#[derive(Debug, Default)]
struct KeyIndex {
    /// Create revision of the current value; 0 if the key is deleted.
    created: i64,
    version: i64,
    marks: Vec<KeyRevision>,
}

impl KeyIndex {
    fn mark(&mut self, change: KeyRevision) {
        // Most keys are Events, which are written once. A vector would make room for four.
        if self.marks.is_empty() {
            self.marks.reserve_exact(1);
        }
        self.marks.push(change);
    }

    fn live_at(&self, at: i64) -> Option<Revision> {
        let next = self.marks.partition_point(|mark| mark.main <= at);
        let mark = self.marks.get(next.checked_sub(1)?)?;
        (!mark.tombstone).then(|| mark.revision())
    }

    /// Drops changes that are invisible at revision `to` and later. A tombstone at `to` itself stays, since a watch may
    /// start there.
    fn compact(&mut self, to: i64, removed: &mut Vec<Revision>) {
        let Some(newest) = self.marks.partition_point(|mark| mark.main <= to).checked_sub(1) else { return };
        let mark = self.marks[newest];
        let drop = if mark.tombstone && mark.main < to { newest + 1 } else { newest };
        removed.extend(self.marks.drain(..drop).map(KeyRevision::revision));
    }
}

/// The revision of a change, with its key if it is a deletion, which has nothing else to load.
pub type Found = (Revision, Option<Arc<[u8]>>);

/// Counters of a key after a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Written {
    pub create_revision: i64,
    /// Number of puts since the key was created.
    pub version: i64,
    /// Revision of the replaced value.
    pub previous: Option<Revision>,
}

/// The number of keys that a range had at a revision.
#[derive(Debug)]
struct Count {
    at: i64,
    start: Vec<u8>,
    end: Bound<Vec<u8>>,
    keys: usize,
}

/// The index of all keys.
#[derive(Debug, Default)]
pub struct Index {
    keys: BTreeMap<Arc<[u8]>, KeyIndex>,
    /// The latest results of [`Self::count_live`], oldest first.
    counts: Mutex<Vec<Count>>,
}

impl Index {
    /// Returns the number of keys.
    pub fn count(&self) -> usize {
        self.keys.len()
    }

    /// Returns the index's own copy of a key, so that its lease needs none. Most keys are Events, which have a lease.
    pub fn shared(&self, key: &[u8]) -> Arc<[u8]> {
        self.keys.get_key_value(key).map_or_else(|| key.into(), |(own, _)| Arc::clone(own))
    }

    /// Finds the revision of a key's value at `at`.
    pub fn find(&self, key: &[u8], at: i64) -> Option<Revision> {
        self.keys.get(key)?.live_at(at)
    }

    /// Calls `visit` for every key in `range` that has a value at `at`, in key order.
    pub fn visit(&self, range: &KeyRange, at: i64, mut visit: impl FnMut(&[u8], Revision)) {
        self.live(range, at).for_each(|(key, revision)| visit(key, revision));
    }

    /// Iterates over the same keys, for a caller that may stop early.
    pub fn live<'a>(&'a self, range: &KeyRange, at: i64) -> impl Iterator<Item = (&'a [u8], Revision)> + use<'a> {
        let keys = (!range.is_empty()).then(|| self.keys.range::<[u8], _>(range.bounds()));
        keys.into_iter().flatten().filter_map(move |(key, history)| Some((&key[..], history.live_at(at)?)))
    }

    /// Counts the same keys. Each page of a list must tell how many follow, so the result is kept: the next page only
    /// subtracts the keys between the two starts.
    pub fn count_live(&self, range: &KeyRange, at: i64) -> usize {
        let start = match range {
            KeyRange::From(start) | KeyRange::Between(start, _) if !range.is_empty() => start,
            _ => return self.live(range, at).count(),
        };
        let end = range.bounds().1.map(<[u8]>::to_vec);
        let earlier = {
            let mut counts = self.counts.lock();
            let fitting =
                counts.iter().zip(0..).filter(|(c, _)| c.at == at && c.end == end && c.start[..] <= start[..]);
            let nearest = fitting.max_by_key(|&(count, _)| &count.start).map(|(_, position)| position);
            nearest.map(|position| counts.remove(position))
        };
        let keys = match earlier {
            Some(count) => count.keys - self.live(&KeyRange::Between(count.start.into(), start.clone()), at).count(),
            None => self.live(range, at).count(),
        };
        let mut counts = self.counts.lock();
        if counts.len() == MAX_COUNTS {
            counts.remove(0);
        }
        counts.push(Count { at, start: start.to_vec(), end, keys });
        keys
    }

    /// A transaction can read the revision that it is still writing. Earlier ones never change.
    fn forget_counts(&mut self, changed: Revision) {
        self.counts.get_mut().retain(|count| count.at < changed.main);
    }

    /// Lists the changes of a key range within `revisions` in their order. `None` if finding them would cost more
    /// than to read all records of those revisions.
    pub fn few_changes(&self, range: &KeyRange, revisions: RangeInclusive<i64>) -> Option<Vec<Found>> {
        let (from, to) = revisions.into_inner();
        let most_keys = usize::try_from(to - from + 1).ok()?.saturating_mul(16).min(MAX_SEARCHED_KEYS);
        let keys = (!range.is_empty()).then(|| self.keys.range::<[u8], _>(range.bounds()));
        let mut changes = Vec::new();
        for (seen, (key, history)) in keys.into_iter().flatten().enumerate() {
            let later = &history.marks[history.marks.partition_point(|mark| mark.main < from)..];
            let within = later.iter().take_while(|mark| mark.main <= to).take(FEW_CHANGES + 1);
            changes.extend(within.map(|mark| (mark.revision(), mark.tombstone.then(|| key.clone()))));
            if seen == most_keys || changes.len() > FEW_CHANGES {
                return None;
            }
        }
        changes.sort_unstable();
        Some(changes)
    }

    /// Records a put and returns the key's new counters.
    pub fn put(&mut self, key: &[u8], revision: Revision) -> Written {
        self.forget_counts(revision);
        let history = match self.keys.get_mut(key) {
            Some(history) => history,
            None => self.keys.entry(key.into()).or_default(),
        };
        let previous = history.live_at(i64::MAX);
        if previous.is_none() {
            history.created = revision.main;
            history.version = 0;
        }
        history.version += 1;
        history.mark(KeyRevision { main: revision.main, sub: revision.sub, tombstone: false });
        Written { create_revision: history.created, version: history.version, previous }
    }

    /// Records a delete and returns the revision of the deleted value; `None` if there was no value.
    pub fn delete(&mut self, key: &[u8], revision: Revision) -> Option<Revision> {
        self.forget_counts(revision);
        let history = self.keys.get_mut(key)?;
        let previous = history.live_at(i64::MAX)?;
        history.created = 0;
        history.version = 0;
        history.marks.push(KeyRevision { main: revision.main, sub: revision.sub, tombstone: true });
        Some(previous)
    }

    /// Adds a stored record. Records must be added in revision order.
    pub fn restore(&mut self, key: &[u8], revision: Revision, tombstone: bool, created: i64, version: i64) {
        let history = match self.keys.get_mut(key) {
            Some(history) => history,
            None => self.keys.entry(key.into()).or_default(),
        };
        (history.created, history.version) = if tombstone { (0, 0) } else { (created, version) };
        history.mark(KeyRevision { main: revision.main, sub: revision.sub, tombstone });
    }

    /// Compacts up to `limit` keys after `after`. Returns the revisions to delete from disk and the key to continue
    /// after, which is `None` at the end.
    pub fn compact(&mut self, to: i64, after: Option<&[u8]>, limit: usize) -> (Vec<Revision>, Option<Arc<[u8]>>) {
        let mut removed = Vec::new();
        let mut emptied = Vec::new();
        let mut last = None;
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        for (seen, (key, history)) in self.keys.range_mut::<[u8], _>((start, Bound::Unbounded)).enumerate() {
            if seen == limit {
                break;
            }
            history.compact(to, &mut removed);
            if history.marks.is_empty() {
                emptied.push(key.clone());
            }
            last = (seen + 1 == limit).then(|| key.clone());
        }
        for key in emptied {
            self.keys.remove(&key);
        }
        (removed, last)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;

    /// Every change ever made, in order: slow and obviously right.
    #[derive(Default)]
    struct Model {
        changes: Vec<(u8, Revision, bool)>,
    }

    impl Model {
        fn find(&self, key: u8, at: i64) -> Option<Revision> {
            let (_, revision, tombstone) = self.changes.iter().rfind(|(k, r, _)| *k == key && r.main <= at)?;
            (!tombstone).then_some(*revision)
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Put(u8),
        Delete(u8),
        Compact(i64, usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let step = prop_oneof![
            4 => (0..6u8).prop_map(Step::Put),
            2 => (0..6u8).prop_map(Step::Delete),
            1 => (0..40i64, 1..4usize).prop_map(|(to, limit)| Step::Compact(to, limit)),
        ];
        prop::collection::vec(step, 1..60)
    }

    fn compact_all(index: &mut Index, to: i64, limit: usize) -> BTreeSet<Revision> {
        let (mut removed, mut next) = index.compact(to, None, limit);
        while let Some(after) = next {
            let (more, then) = index.compact(to, Some(&after), limit);
            removed.extend(more);
            next = then;
        }
        removed.into_iter().collect()
    }

    proptest! {
        #[test]
        fn agrees_with_the_model(steps in steps()) {
            let mut index = Index::default();
            let mut model = Model::default();
            let mut now = 1;
            let mut compacted = 0;
            let mut gone = BTreeSet::new();
            for step in steps {
                match step {
                    Step::Put(key) => {
                        now += 1;
                        let written = index.put(&[key], Revision::first(now));
                        prop_assert_eq!(written.previous, model.find(key, i64::MAX));
                        model.changes.push((key, Revision::first(now), false));
                    }
                    Step::Delete(key) => {
                        let expected = model.find(key, i64::MAX);
                        prop_assert_eq!(index.delete(&[key], Revision::first(now + 1)), expected);
                        if expected.is_some() {
                            now += 1;
                            model.changes.push((key, Revision::first(now), true));
                        }
                    }
                    Step::Compact(to, limit) if to > compacted && to <= now => {
                        compacted = to;
                        gone.extend(compact_all(&mut index, to, limit));
                    }
                    Step::Compact(..) => {}
                }
                for at in compacted.max(1)..=now {
                    let mut seen = Vec::new();
                    index.visit(&KeyRange::From(Bytes::from_static(&[0])), at, |key, revision| seen.push((key[0], revision)));
                    let expected: Vec<_> = (0..6u8).filter_map(|k| Some((k, model.find(k, at)?))).collect();
                    prop_assert_eq!(&seen, &expected, "at {}", at);
                    let later = model.changes.iter().filter(|(key, revision, _)| *key >= 2 && revision.main >= at);
                    let later: Vec<_> = later.map(|(key, revision, is_deletion)| (*revision, is_deletion.then(|| [*key].into()))).collect();
                    prop_assert_eq!(index.few_changes(&KeyRange::From(Bytes::from_static(&[2])), at..=now), Some(later));
                    // What a reader can reach was never removed from disk.
                    prop_assert!(seen.iter().all(|(_, revision)| !gone.contains(revision)));
                }
            }
            // Events after the compacted revision stay for watchers.
            prop_assert!(model.changes.iter().all(|(_, r, _)| r.main <= compacted || !gone.contains(r)));
        }
    }

    #[test]
    fn version_resets_on_recreate() {
        let mut index = Index::default();
        let at = Revision::first;
        assert_eq!(index.put(b"k", at(2)), Written { create_revision: 2, version: 1, previous: None });
        assert_eq!(index.put(b"k", at(3)), Written { create_revision: 2, version: 2, previous: Some(at(2)) });
        assert_eq!(index.delete(b"k", at(4)), Some(at(3)));
        assert_eq!(index.delete(b"k", at(5)), None);
        assert_eq!(index.put(b"k", at(5)), Written { create_revision: 5, version: 1, previous: None });
    }

    #[test]
    fn tombstone_is_removed_by_next_compaction() {
        let mut index = Index::default();
        index.put(b"k", Revision::first(2));
        index.delete(b"k", Revision::first(3));
        assert_eq!(index.compact(3, None, 9).0, [Revision::first(2)]);
        assert_eq!(index.compact(4, None, 9).0, [Revision::first(3)]);
        assert!(index.keys.is_empty());
    }

    #[test]
    fn later_pages_do_not_visit_the_rest() {
        let mut index = Index::default();
        for key in b'a'..=b'j' {
            index.put(&[key], Revision::first(2));
        }
        let from = |start: &'static str| KeyRange::Between(start.into(), "z".into());
        assert_eq!(index.count_live(&from("a"), 2), 10);
        index.delete(b"b", Revision::first(3));
        // Only a visit would notice this.
        index.keys.pop_last();
        assert_eq!(["c", "e\0"].map(|start| index.count_live(&from(start), 2)), [8, 5]);
    }

    proptest! {
        /// Several changes share a revision, as in a transaction.
        #[test]
        fn kept_counts_stay_right(steps in prop::collection::vec((0..10u8, 0..6u8, 4..7u8, 0..2i64), 1..80)) {
            let mut index = Index::default();
            let mut now = 2;
            for (sub, (action, key, end, age)) in (0..).zip(steps) {
                match action {
                    0 => now += 1,
                    1 => _ = compact_all(&mut index, now - 1, 9),
                    2 | 3 => _ = index.delete(&[key], Revision { main: now, sub }),
                    4..8 => _ = index.put(&[key], Revision { main: now, sub }),
                    _ => {}
                }
                let range = KeyRange::new(&vec![key].into(), &vec![end % 6].into());
                prop_assert_eq!(index.count_live(&range, now - age), index.live(&range, now - age).count());
            }
        }
    }
}
