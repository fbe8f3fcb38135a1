//! Which revisions concern a watch stream. An API server has a stream for each resource, and few get any events, so a
//! stream sleeps through the changes of other keys and later skips them unread. Pure.

use std::ops::Range;

use super::Batch;
use crate::mvcc::KeyRange;

pub(super) struct Interest {
    /// `None` stands for all keys.
    ranges: Option<Vec<KeyRange>>,
    /// The latest revisions, back to the last one that concerns the stream.
    latest_quiet: Range<i64>,
    /// What `latest_quiet` was when the stream last looked, and its continuation.
    quiet: Range<i64>,
}

impl Interest {
    /// Begins after `revision`, with all keys.
    pub(super) fn after(revision: i64) -> Interest {
        let none = revision + 1..revision + 1;
        Interest { ranges: None, latest_quiet: none.clone(), quiet: none }
    }

    /// Changes the keys. Nothing is known about earlier changes of the new ones.
    pub(super) fn follow(&mut self, ranges: Option<Vec<KeyRange>>) {
        *self = Interest { ranges, ..Interest::after(self.latest_quiet.end - 1) };
    }

    /// Notes a revision, and tells whether the stream must be woken.
    pub(super) fn observe(&mut self, batch: &Batch) -> bool {
        let is_changed = |range: &KeyRange| batch.changes.iter().any(|change| range.contains(&change.kv.key));
        // A gap, as after a snapshot, may hide any change.
        let is_concerned = batch.revision != self.latest_quiet.end
            || self.ranges.as_ref().is_none_or(|ranges| ranges.iter().any(is_changed));
        self.latest_quiet.end = batch.revision + 1;
        if is_concerned {
            self.latest_quiet.start = self.latest_quiet.end;
        } else if self.quiet.end == batch.revision {
            self.quiet.end += 1;
        }
        is_concerned
    }

    /// Returns revisions around the last call that changed none of the keys.
    pub(super) fn take_quiet(&mut self) -> Range<i64> {
        std::mem::replace(&mut self.quiet, self.latest_quiet.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::tests::batch;

    #[test]
    fn only_revisions_without_its_keys_are_skipped() {
        let key = |name: &'static str| Some(vec![KeyRange::new(&name.into(), &bytes::Bytes::new())]);
        let mut interest = Interest::after(0);
        assert!(interest.observe(&batch(1, "other", 1)), "all keys");
        interest.follow(key("own"));
        let writes = [(2, "other"), (3, "other"), (4, "own"), (5, "other"), (6, "own"), (7, "other")];
        let woken = writes.map(|(revision, key)| interest.observe(&batch(revision, key, 1)));
        assert_eq!((woken, interest.take_quiet()), ([false, false, true, false, true, false], 2..4));
        assert!(!interest.observe(&batch(8, "other", 1)));
        assert!(interest.observe(&batch(20, "other", 1)), "a gap");
        assert!(!interest.observe(&batch(21, "other", 1)));
        assert_eq!(interest.take_quiet(), 7..9);
        interest.follow(key("other"));
        assert!(interest.take_quiet().is_empty(), "other keys");
    }
}
