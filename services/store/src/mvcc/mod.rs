//! Multi-version concurrency control: the key-values as readers see them. Writers use [`Transaction`].
//!
//! Values are stored on disk by revision; the [`Index`] maps keys to revisions in memory. A reader takes a database
//! snapshot while it holds the index lock, so that a compaction cannot remove its records.

pub mod check;
mod chunks;
mod index;
mod range;
mod read;
#[cfg(test)]
mod tests;
mod txn;

use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::RwLock;
use store_api::etcdserverpb as pb;
use store_api::mvccpb::KeyValue;

pub use chunks::Chunks;
pub use index::Index;
pub use range::KeyRange;
pub use read::unstreamable;
pub use txn::{Change, Transaction};

use crate::engine::{Engine, Records};
use crate::error::{Error, Rejection};
use crate::lease::LeaseTable;
use crate::schema::{self, Applied, Revision};

/// Maximum number of keys that are read on the calling thread. For more, a blocking thread is worth its overhead.
const MAX_INLINE_KEYS: usize = 64;

/// Source of records by revision.
pub trait Load {
    /// Loads the record of a revision.
    ///
    /// # Errors
    /// The record is missing or corrupt, or the disk failed.
    fn load(&self, revision: Revision) -> Result<KeyValue, Error>;
}

impl Load for Records<'_> {
    fn load(&self, revision: Revision) -> Result<KeyValue, Error> {
        Records::load(self, revision)
    }
}

/// The current key-values with their history.
pub struct Mvcc {
    engine: Engine,
    pub(crate) index: RwLock<Index>,
    revision: AtomicI64,
    compacted: AtomicI64,
    /// Held while records are read without the index lock; locked exclusively to replace all records.
    stable: RwLock<()>,
}

impl Mvcc {
    /// Reads and verifies all records, and rebuilds the index and the keys of leases from them.
    ///
    /// # Errors
    /// The first corrupt record, by name; or the disk failed.
    pub fn open(engine: Engine, leases: &mut LeaseTable) -> Result<Self, Error> {
        let applied = match engine.get(schema::STATE, schema::state::APPLIED)? {
            None => Applied { log: None, revision: 1 },
            Some(payload) => Applied::decode(&payload).ok_or_else(|| {
                schema::Corruption::new(schema::STATE, schema::state::APPLIED, "invalid applied index record")
            })?,
        };
        let compacted = number(&engine, schema::state::SCHEDULED_COMPACT)?;
        let mut index = Index::default();
        engine.scan(schema::MVCC, &[], |key, value| {
            let revision = Revision::from_key(key)?;
            let (tombstone, kv) = schema::decode_record(revision, value.into_vec())?;
            if revision.main > applied.revision {
                return Err(schema::Corruption::new(schema::MVCC, key, "newer than the applied revision").into());
            }
            index.restore(&kv.key, revision, tombstone, kv.create_revision, kv.version);
            leases.attach(&kv.key, kv.lease, |key| index.shared(key));
            Ok(true)
        })?;
        Ok(Mvcc {
            engine,
            index: RwLock::new(index),
            revision: AtomicI64::new(applied.revision),
            compacted: AtomicI64::new(compacted),
            stable: RwLock::new(()),
        })
    }

    /// Replaces everything: `make` changes the data on disk and opens it again, while readers are blocked.
    ///
    /// # Errors
    /// The error of `make`.
    pub fn replace(&self, make: impl FnOnce() -> Result<Mvcc, Error>) -> Result<(), Error> {
        let _stable = self.stable.write();
        let mut index = self.index.write();
        let fresh = make()?;
        self.revision.store(fresh.revision(), Ordering::Release);
        self.compacted.store(fresh.compacted(), Ordering::Release);
        *index = fresh.index.into_inner();
        Ok(())
    }

    /// Returns the latest revision that is readable.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Acquire)
    }

    /// Makes everything up to `revision` visible. Its records must have been written.
    pub fn publish(&self, revision: i64) {
        self.revision.store(revision, Ordering::Release);
    }

    /// Returns the number of keys, including deleted ones that are not compacted yet.
    pub fn keys(&self) -> usize {
        self.index.read().count()
    }

    /// Returns the compacted revision, before which there is no history.
    pub fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// Rejects reads before `revision` from now on.
    pub fn set_compacted(&self, revision: i64) {
        // The index lock ensures that readers that have passed the check hold their database snapshot.
        let _index = self.index.write();
        self.compacted.store(revision, Ordering::Release);
    }

    /// Executes a range request; the header has the revision only.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or the disk failed.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.read(request, || self.engine.snapshot())
    }

    /// Does the same as [`Mvcc::range`] without waiting for the disk.
    ///
    /// # Errors
    /// The same as for [`Mvcc::range`], or the value is not in memory.
    pub fn range_in_memory(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.read(request, || self.engine.snapshot_in_memory())
    }

    fn read<'e>(
        &'e self,
        request: &pb::RangeRequest,
        snapshot: impl FnOnce() -> Records<'e>,
    ) -> Result<pb::RangeResponse, Error> {
        let (selected, records, current) = {
            let index = self.index.read();
            let current = self.revision();
            let at = read::read_at(request.revision, current, self.compacted())?;
            (read::select(&index, request, at), snapshot(), current)
        };
        let mut response = read::answer(selected, request, &records)?;
        response.header = Some(pb::ResponseHeader { revision: current, ..Default::default() });
        Ok(response)
    }

    /// Reads the value of a key just before `revision`, unless that is compacted.
    ///
    /// # Errors
    /// The record is corrupt, or the disk failed.
    pub fn before(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, Error> {
        let (found, records) = {
            let index = self.index.read();
            if revision <= self.compacted() {
                // The record may be deleted from disk although the index still has it.
                return Ok(None);
            }
            let Some(found) = index.find(key, revision - 1) else { return Ok(None) };
            (found, self.engine.snapshot())
        };
        records.load(found).map(Some)
    }

    /// Calls `visit` with the records of a key range from revision `from` to `to` in order, until it returns false.
    /// Unless the index can tell which those are, it gets the records of other keys too.
    ///
    /// # Errors
    /// `from` is compacted, a record is corrupt, or the disk failed.
    pub fn history<F>(&self, range: &KeyRange, from: i64, to: i64, mut visit: F) -> Result<(), Error>
    where
        F: FnMut(Revision, bool, KeyValue) -> Result<bool, Error>,
    {
        let _stable = self.stable.read();
        let few = {
            let index = self.index.read();
            let changes = index.few_changes(range, from..=to).filter(|_| from >= self.compacted());
            changes.map(|changes| (changes, self.engine.snapshot()))
        };
        if let Some((changes, records)) = few {
            for (revision, deleted) in changes {
                let tombstone =
                    |key: Vec<u8>| KeyValue { key: key.into(), mod_revision: revision.main, ..KeyValue::default() };
                let is_deletion = deleted.is_some();
                let kv = deleted.map_or_else(|| records.load(revision), |key| Ok(tombstone(key.to_vec())))?;
                if !visit(revision, is_deletion, kv)? {
                    break;
                }
            }
            return Ok(());
        }
        let mut first = true;
        let check = |first: &mut bool| -> Result<(), Error> {
            // The check comes after the iterator is created, which keeps records visible that are deleted later.
            if std::mem::take(first) && from < self.compacted() { Err(Rejection::Compacted.into()) } else { Ok(()) }
        };
        self.engine.scan(schema::MVCC, &Revision::first(from).key(), |key, value| {
            check(&mut first)?;
            let revision = Revision::from_key(key)?;
            if revision.main > to {
                return Ok(false);
            }
            let (tombstone, kv) = schema::decode_record(revision, value.into_vec())?;
            visit(revision, tombstone, kv)
        })?;
        check(&mut first)
    }

    /// Computes a checksum over all records up to `revision`, 0 being the latest, and returns it with that revision.
    ///
    /// # Errors
    /// The revision is compacted or in the future, a record is corrupt, or the disk failed.
    pub fn hash(&self, revision: i64) -> Result<(u32, i64), Error> {
        let _stable = self.stable.read();
        let at = read::read_at(revision, self.revision(), self.compacted())?;
        let mut hasher = crc32fast::Hasher::new();
        self.engine.scan(schema::MVCC, &[], |key, value| {
            if Revision::from_key(key)?.main > at {
                return Ok(false);
            }
            hasher.update(key);
            hasher.update(schema::unseal(schema::MVCC, key, &value)?);
            Ok(true)
        })?;
        Ok((hasher.finalize(), at))
    }

    /// Executes a read-only transaction.
    ///
    /// # Errors
    /// A revision is compacted or in the future, or the disk failed.
    pub fn read_txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        if let Some(ranges) = txn::only_ranges(request) {
            return self.read_all(&ranges, || self.engine.snapshot());
        }
        // Uses the code for writing transactions, which changes neither index nor leases without a put or delete.
        let mut index = self.index.write();
        let mut leases = LeaseTable::default();
        let records = self.engine.snapshot();
        Transaction::new(&mut index, &mut leases, &records, self.revision(), self.compacted()).txn(request)
    }

    /// Does the same as [`Mvcc::read_txn`] without waiting for the disk.
    ///
    /// # Errors
    /// The same as for [`Mvcc::read_txn`]; or a value is not in memory, or the transaction reads too many keys.
    pub fn read_txn_in_memory(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        match txn::only_ranges(request) {
            Some(ranges)
                if ranges.len() <= MAX_INLINE_KEYS && ranges.iter().all(|range| range.range_end.is_empty()) =>
            {
                self.read_all(&ranges, || self.engine.snapshot_in_memory())
            }
            _ => Err(Error::NotInMemory),
        }
    }

    /// Executes range requests at the same revision.
    fn read_all<'e>(
        &'e self,
        ranges: &[&pb::RangeRequest],
        snapshot: impl FnOnce() -> Records<'e>,
    ) -> Result<pb::TxnResponse, Error> {
        let (selected, records, current) = {
            let index = self.index.read();
            let current = self.revision();
            let select = |request: &&pb::RangeRequest| {
                let at = read::read_at(request.revision, current, self.compacted())?;
                Ok(read::select(&index, request, at))
            };
            (ranges.iter().map(select).collect::<Result<Vec<_>, Rejection>>()?, snapshot(), current)
        };
        let header = Some(pb::ResponseHeader { revision: current, ..Default::default() });
        let respond = |(selected, request): (read::Selected, &&pb::RangeRequest)| {
            let response = pb::RangeResponse { header, ..read::answer(selected, request, &records)? };
            Ok(pb::ResponseOp { response: Some(pb::response_op::Response::ResponseRange(response)) })
        };
        let responses = selected.into_iter().zip(ranges).map(respond).collect::<Result<_, Error>>()?;
        Ok(pb::TxnResponse { header, succeeded: true, responses })
    }
}

fn number(engine: &Engine, key: &'static [u8]) -> Result<i64, Error> {
    match engine.get(schema::STATE, key)? {
        None => Ok(0),
        Some(payload) => Ok(schema::decode_i64(schema::STATE, key, &payload)?),
    }
}
