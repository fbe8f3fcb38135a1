//! Histories of reads, compare-and-swap writes and watches of a few objects, and their check.
//!
//! No search for an order is needed: resource versions claim one. The check verifies that this order is a valid
//! sequence of the writes, and that it agrees with real time.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

/// A state of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    pub key: usize,
    pub revision: u64,
    /// The content: an index into [`History::writes`].
    pub write: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// There was no definite answer: the write may take effect at any time, or never.
    Unknown,
    Written(u64),
    Conflict,
}

#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub server: usize,
    pub key: usize,
    /// The revision that it replaces; 0 for a creation.
    pub base: u64,
    pub outcome: Outcome,
    pub start: Duration,
    pub end: Duration,
}

#[derive(Clone, Copy, Debug)]
pub struct Read {
    pub server: usize,
    pub found: Version,
    pub start: Duration,
    pub end: Duration,
}

/// One watch request with the events that it delivered.
#[derive(Clone, Debug)]
pub struct Watch {
    pub server: usize,
    pub after: u64,
    pub events: Vec<Version>,
}

/// Everything that the clients saw. It must end with a read of every key.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub writes: Vec<Write>,
    pub reads: Vec<Read>,
    pub watches: Vec<Watch>,
}

/// All observed versions by key and revision.
type Versions = BTreeMap<(usize, u64), Version>;

impl History {
    /// Verifies that the history is linearizable, that no acknowledged write is lost, and that no watch has a gap.
    pub fn check(&self) -> Result<()> {
        let versions = self.versions()?;
        self.check_sequence(&versions)?;
        self.check_real_time(&versions)?;
        self.check_watches(&versions)
    }

    /// Lists the versions that writes were told they made.
    pub fn acknowledged(&self) -> impl Iterator<Item = Version> {
        self.writes.iter().enumerate().filter_map(|(write, Write { key, outcome, .. })| match outcome {
            Outcome::Written(revision) => Some(Version { key: *key, revision: *revision, write }),
            Outcome::Unknown | Outcome::Conflict => None,
        })
    }

    fn versions(&self) -> Result<Versions> {
        let watched = self.watches.iter().flat_map(|watch| watch.events.iter().copied());
        let mut by_revision = BTreeMap::new();
        for version in self.acknowledged().chain(self.reads.iter().map(|read| read.found)).chain(watched) {
            let known = *by_revision.entry(version.revision).or_insert(version);
            ensure!(known == version, "one revision has two contents: {known:?} and {version:?}");
        }
        Ok(by_revision.into_values().map(|version| ((version.key, version.revision), version)).collect())
    }

    /// Each version must replace the one before it. None is missing, since every write is based on a read.
    fn check_sequence(&self, versions: &Versions) -> Result<()> {
        let mut newest = BTreeMap::new();
        for version in versions.values() {
            let write = self.writes.get(version.write).filter(|write| write.key == version.key);
            let write = write.with_context(|| format!("nobody wrote {version:?}"))?;
            ensure!(write.outcome != Outcome::Conflict, "a rejected write took effect: {write:?} as {version:?}");
            let previous = newest.insert(version.key, version.revision).unwrap_or(0);
            ensure!(write.base == previous, "revision {previous} was lost: the next is {version:?} by {write:?}");
        }
        Ok(())
    }

    /// Once any answer has shown a revision, no later request may act as if the store were older.
    fn check_real_time(&self, versions: &Versions) -> Result<()> {
        let next = |key: usize, revision: u64| {
            let later = versions.range((Excluded((key, revision)), Unbounded)).next();
            later.map(|(_, version)| version).filter(|version| version.key == key)
        };
        let mut shown: Vec<(Duration, u64)> = self.reads.iter().map(|read| (read.end, read.found.revision)).collect();
        shown.extend(self.acknowledged().map(|version| (self.writes[version.write].end, version.revision)));
        for write in self.writes.iter().filter(|write| write.outcome == Outcome::Conflict) {
            let winner = next(write.key, write.base).with_context(|| format!("a conflict with nothing: {write:?}"))?;
            shown.push((write.end, winner.revision));
        }
        shown.sort_unstable();
        let mut highest = 0;
        for (_, revision) in &mut shown {
            highest = highest.max(*revision);
            *revision = highest;
        }
        let shown_before =
            |time| shown[..shown.partition_point(|(end, _)| *end < time)].last().map_or(0, |last| last.1);
        for read in &self.reads {
            let missed = next(read.found.key, read.found.revision).filter(|v| v.revision <= shown_before(read.start));
            ensure!(missed.is_none(), "stale read from server {}: {read:?} missed {missed:?}", read.server);
        }
        for version in versions.values() {
            let write = &self.writes[version.write];
            let before = shown_before(write.start);
            ensure!(version.revision > before, "{write:?} began after revision {before}, yet made {version:?}");
        }
        Ok(())
    }

    fn check_watches(&self, versions: &Versions) -> Result<()> {
        let mut all: Vec<Version> = versions.values().copied().collect();
        all.sort_unstable_by_key(|version| version.revision);
        for Watch { server, after, events } in &self.watches {
            let mut expected = all[all.partition_point(|version| version.revision <= *after)..].iter();
            for event in events {
                let due = expected.next();
                ensure!(due == Some(event), "the watch after {after} on server {server} sent {event:?}, not {due:?}");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(key: usize, base: u64, outcome: Outcome, at: u64) -> Write {
        Write { server: 0, key, base, outcome, start: Duration::from_secs(at), end: Duration::from_secs(at + 2) }
    }

    fn read(found: Version, at: u64) -> Read {
        Read { server: 0, found, start: Duration::from_secs(at), end: Duration::from_secs(at + 2) }
    }

    const CREATED: Version = Version { key: 0, revision: 10, write: 0 };
    const OTHER: Version = Version { key: 1, revision: 11, write: 1 };
    const UPDATED: Version = Version { key: 0, revision: 12, write: 2 };
    const LATE: Version = Version { key: 0, revision: 15, write: 4 };

    /// Has a read that overlaps a write, a conflict, and two unanswered writes of which one takes effect late.
    fn valid() -> History {
        History {
            writes: vec![
                write(0, 0, Outcome::Written(10), 0),
                write(1, 0, Outcome::Written(11), 5),
                write(0, 10, Outcome::Written(12), 10),
                write(0, 10, Outcome::Conflict, 11),
                write(0, 12, Outcome::Unknown, 20),
                write(1, 11, Outcome::Unknown, 20),
            ],
            reads: vec![read(CREATED, 11), read(UPDATED, 30), read(LATE, 40), read(OTHER, 50)],
            watches: vec![Watch { server: 0, after: 10, events: vec![OTHER, UPDATED, LATE] }],
        }
    }

    #[test]
    fn a_valid_history_passes() {
        valid().check().unwrap();
    }

    #[test]
    fn every_kind_of_anomaly_is_found() {
        type Change = fn(&mut History);
        let cases: [(Change, &str); 13] = [
            (|h| h.reads.push(read(CREATED, 15)), "stale read"),
            (|h| h.reads.push(read(UPDATED, 45)), "stale read"),
            (|h| h.writes.push(write(1, 11, Outcome::Written(16), 44)), "stale read"),
            (|h| h.writes[3].outcome = Outcome::Written(13), "revision 12 was lost"),
            (|h| h.writes[3].outcome = Outcome::Written(12), "two contents"),
            (|h| h.writes[4].outcome = Outcome::Conflict, "a rejected write took effect"),
            (|h| h.writes[5].outcome = Outcome::Conflict, "a conflict with nothing"),
            (|h| h.reads.push(read(Version { key: 1, revision: 20, write: 9 }, 60)), "nobody wrote"),
            (|h| h.writes[4].start = Duration::from_secs(43), "began after revision 15"),
            (|h| h.writes.push(write(2, 0, Outcome::Written(13), 60)), "began after revision 15"),
            (|h| h.watches[0].events = vec![OTHER, LATE], "the watch after 10"),
            (|h| h.watches[0].events = vec![OTHER, OTHER], "the watch after 10"),
            (|h| h.watches[0].events = vec![UPDATED, OTHER], "the watch after 10"),
        ];
        for (change, expected) in cases {
            let mut history = valid();
            change(&mut history);
            let error = history.check().expect_err(expected).to_string();
            assert!(error.contains(expected), "{error} instead of {expected}");
        }
    }
}
