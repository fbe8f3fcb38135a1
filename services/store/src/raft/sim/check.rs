//! Safety invariants, checked throughout a simulation.

use std::collections::BTreeMap;

use openraft::EntryPayload;

use super::model::Model;
use crate::engine::Engine;
use crate::raft::membership::Identity;
use crate::raft::{Entry, log};
use crate::schema::{self, Applied as Mark, state};

/// A member's state machine between two entries.
#[derive(Debug)]
pub struct Applied {
    pub member: u64,
    /// Index of the last applied entry.
    pub index: Option<u64>,
    /// Hash of the replicated state; `None` while a compaction is in progress.
    pub digest: Option<u32>,
}

impl Applied {
    /// Reads the current state of a state machine.
    ///
    /// # Errors
    /// Fails if the database is corrupt.
    pub fn read(engine: &Engine, settled: bool) -> Result<Self, String> {
        let text = |error: crate::error::Error| error.to_string();
        let identity = Identity::read(engine).map_err(text)?.ok_or("a member without an identity")?;
        let mark = engine.get(schema::STATE, state::APPLIED).map_err(text)?;
        let index = mark.and_then(|mark| Mark::decode(&mark)?.log).map(|(_, index)| index);
        let digest = if settled { Some(digest(engine).map_err(text)?) } else { None };
        Ok(Applied { member: identity.member, index, digest })
    }
}

fn digest(engine: &Engine) -> Result<u32, crate::error::Error> {
    let own = [state::FORMAT, state::IDENTITY, state::INSTALLING];
    let mut hasher = crc32fast::Hasher::new();
    for family in schema::FAMILIES {
        engine.scan(family, &[], |key, value| {
            if family != schema::STATE || !own.contains(&key) {
                hasher.update(key);
                hasher.update(&value);
            }
            Ok(true)
        })?;
    }
    Ok(hasher.finalize())
}

/// Observations of the run so far.
#[derive(Default)]
pub struct Checks {
    /// First invariant violation of the run.
    pub violation: Option<String>,
    /// Terms and checksums of committed entries, from the first on.
    committed: Vec<(u64, u32)>,
    /// The reference model with all committed entries applied.
    pub model: Model,
    states: BTreeMap<Option<u64>, u32>,
    leaders: BTreeMap<u64, u64>,
    votes: BTreeMap<(String, u64), u64>,
    /// Candidate that received the most recent vote.
    pub last_candidate: u64,
    /// Removed members with the term of their removal.
    removed: BTreeMap<u64, u64>,
    members: Vec<u64>,
    /// Upper bound on the revisions that clients have observed.
    pub known: i64,
    /// Number of completed requests.
    pub answered: u64,
}

impl Checks {
    /// Checks the entries that a member applies next.
    ///
    /// # Errors
    /// Another member applied other entries at these indexes, the entries do not follow the last one, or the member's
    /// state differs from another's at the same index.
    pub fn applying<'e>(&mut self, seen: &Applied, entries: impl Iterator<Item = &'e Entry>) -> Result<(), String> {
        let member = seen.member;
        self.state(seen)?;
        let first = seen.index.map_or(0, |index| index + 1);
        for (place, entry) in (first..).zip(entries) {
            let index = entry.log_id.index;
            if index != place {
                return Err(format!("{member:x} applies entry {index} where {place} comes next"));
            }
            let record = log::encode(entry).map_err(|error| error.to_string())?;
            let print = (super::super::term(&entry.log_id), crc32fast::hash(&record));
            let slot = usize::try_from(index).map_err(|error| error.to_string())?;
            match self.committed.get(slot) {
                Some(known) if *known == print => {}
                Some(known) => {
                    return Err(format!("{member:x} applies {print:x?} as entry {index}, others {known:x?}"));
                }
                None if slot == self.committed.len() => {
                    self.committed.push(print);
                    self.commit(entry)?;
                }
                None => return Err(format!("{member:x} applies entry {index}, of which nobody has the one before")),
            }
        }
        Ok(())
    }

    /// Records a member's state.
    ///
    /// # Errors
    /// Fails if another member had a different state at the same index.
    pub fn state(&mut self, seen: &Applied) -> Result<(), String> {
        let Some(digest) = seen.digest else { return Ok(()) };
        let known = *self.states.entry(seen.index).or_insert(digest);
        // Before the first entry, there is only member-local metadata.
        if known == digest || seen.index.is_none() {
            return Ok(());
        }
        Err(format!("{:x} has the state {digest:08x} behind entry {:?}, others {known:08x}", seen.member, seen.index))
    }

    fn commit(&mut self, entry: &Entry) -> Result<(), String> {
        match &entry.payload {
            EntryPayload::Blank => Ok(()),
            EntryPayload::Normal(command) => self.model.execute(command),
            EntryPayload::Membership(membership) => {
                let now: Vec<u64> = membership.nodes().map(|(id, _)| *id).collect();
                let term = super::super::term(&entry.log_id);
                self.removed.extend(self.members.iter().filter(|id| !now.contains(id)).map(|id| (*id, term)));
                self.members = now;
                Ok(())
            }
        }
    }

    /// Records the leader of a term.
    ///
    /// # Errors
    /// Fails if the term has another leader or the member was removed.
    pub fn leads(&mut self, term: u64, leader: u64) -> Result<(), String> {
        let known = *self.leaders.entry(term).or_insert(leader);
        if known != leader {
            return Err(format!("{leader:x} and {known:x} lead in term {term}"));
        }
        match self.removed.get(&leader) {
            Some(removed) if *removed < term => {
                Err(format!("{leader:x} leads in term {term}, but was removed in {removed}"))
            }
            _ => Ok(()),
        }
    }

    /// Records a granted vote.
    ///
    /// # Errors
    /// Fails if the member already voted for another candidate in this term.
    pub fn votes(&mut self, voter: &str, term: u64, candidate: u64) -> Result<(), String> {
        self.last_candidate = candidate;
        let known = *self.votes.entry((voter.to_owned(), term)).or_insert(candidate);
        if known == candidate {
            return Ok(());
        }
        Err(format!("{voter} votes for {known:x} and for {candidate:x} in term {term}"))
    }

    /// Checks that request `number`, sent after revision `known` was observed, was committed at `revision`.
    ///
    /// # Errors
    /// Fails if the model disagrees or real-time order is violated.
    pub fn acknowledged(&mut self, number: u64, known: i64, revision: i64, succeeded: bool) -> Result<(), String> {
        let done = self.model.done(number.to_string().as_bytes());
        let done = done.ok_or_else(|| format!("request {number} is acknowledged, but never happened"))?;
        if (done.revision, done.succeeded) != (revision, succeeded) {
            return Err(format!("request {number} is answered with {revision}, {succeeded}, but was {done:?}"));
        }
        if revision <= known {
            return Err(format!("request {number} made revision {revision}, but {known} was known before it"));
        }
        self.known = self.known.max(revision);
        self.answered += 1;
        Ok(())
    }

    /// Checks a read that started after revision `known` was observed.
    ///
    /// # Errors
    /// Fails if the value is wrong or stale.
    pub fn read(&mut self, known: i64, key: &str, at: i64, found: Option<(i64, &[u8])>) -> Result<(), String> {
        if at < known {
            return Err(format!("a read of {key} sees revision {at}, but {known} was known before it"));
        }
        if at > self.model.revision() {
            return Err(format!("a read of {key} sees revision {at}, which was never committed"));
        }
        let expected = self.model.value(key.as_bytes(), at);
        if expected != found {
            return Err(format!("a read of {key} at {at} finds {found:?} instead of {expected:?}"));
        }
        self.known = self.known.max(at);
        self.answered += 1;
        Ok(())
    }

    /// Returns the number of votes.
    pub fn given(&self) -> usize {
        self.votes.len()
    }

    /// The term of a committed entry.
    pub fn term(&self, index: u64) -> Option<u64> {
        self.committed.get(usize::try_from(index).ok()?).map(|(term, _)| *term)
    }

    /// Checks an acknowledged member removal.
    ///
    /// # Errors
    /// Fails if the member was not removed.
    pub fn told_of_removal(&mut self, member: u64) -> Result<(), String> {
        match self.members.contains(&member) {
            true => Err(format!("the removal of {member:x} is acknowledged, but never happened")),
            false => Ok(()),
        }
    }

    /// Returns the number of committed entries.
    pub fn committed(&self) -> usize {
        self.committed.len()
    }
}
