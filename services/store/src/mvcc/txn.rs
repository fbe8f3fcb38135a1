//! Transactions: put, delete and compare operations on the index. Pure: new records are returned, not stored.

use bytes::Bytes;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use store_api::etcdserverpb::request_op::Request;
use store_api::etcdserverpb::response_op::Response;
use store_api::mvccpb::KeyValue;

use super::{Index, KeyRange, Load, read};
use crate::error::{Error, Rejection};
use crate::lease::LeaseTable;
use crate::schema::Revision;

/// A new record, and the event for watches.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// Key of the record.
    pub revision: Revision,
    /// Set if the key was deleted.
    pub tombstone: bool,
    /// The new value; for a tombstone only key and revision.
    pub kv: KeyValue,
    /// Revision of the replaced value.
    pub previous: Option<Revision>,
}

/// An atomic change of the store. All of its records have the same main revision.
pub struct Transaction<'a, L> {
    index: &'a mut Index,
    leases: &'a mut LeaseTable,
    records: &'a L,
    base: i64,
    compacted: i64,
    changes: Vec<Change>,
}

/// A transaction whose comparisons are evaluated, with the selected branch of each level.
struct Plan<'r> {
    succeeded: bool,
    steps: Vec<Step<'r>>,
}

enum Step<'r> {
    Range(&'r pb::RangeRequest),
    Put(&'r pb::PutRequest),
    Delete(&'r pb::DeleteRangeRequest),
    Txn(Plan<'r>),
}

impl<'a, L: Load> Transaction<'a, L> {
    /// Starts a transaction on top of revision `base`.
    pub fn new(index: &'a mut Index, leases: &'a mut LeaseTable, records: &'a L, base: i64, compacted: i64) -> Self {
        Transaction { index, leases, records, base, compacted, changes: Vec::new() }
    }

    /// Returns the revision after the transaction and the records to store.
    pub fn finish(self) -> (i64, Vec<Change>) {
        (self.revision(), self.changes)
    }

    /// Returns the current revision, which increases with the first change.
    pub fn revision(&self) -> i64 {
        if self.changes.is_empty() { self.base } else { self.base + 1 }
    }

    fn next(&self) -> Revision {
        // Cannot overflow: at most 128 operations, each of which deletes every key at most once.
        Revision { main: self.base + 1, sub: u32::try_from(self.changes.len()).unwrap_or(u32::MAX) }
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.revision(), ..Default::default() })
    }

    fn load(&self, revision: Revision) -> Result<KeyValue, Error> {
        if revision.main > self.base {
            let own = self.changes.get(revision.sub as usize).map(|change| change.kv.clone());
            return own.ok_or_else(|| Error::Consensus(format!("{revision:?} is not part of this transaction")));
        }
        self.records.load(revision)
    }

    /// Executes a range request, including the changes of this transaction.
    ///
    /// # Errors
    /// The revision is compacted or in the future, or the disk failed.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let at = read::read_at(request.revision, self.revision(), self.compacted)?;
        let mut response = read::answer(read::select(self.index, request, at), request, &TxnView(self))?;
        response.header = self.header();
        Ok(response)
    }

    fn check_put(&self, request: &pb::PutRequest) -> Result<(), Rejection> {
        if request.lease != 0 && !self.leases.contains(request.lease) {
            return Err(Rejection::LeaseNotFound);
        }
        let needs_value = request.ignore_value || request.ignore_lease;
        if needs_value && self.index.find(&request.key, self.revision()).is_none() {
            return Err(Rejection::KeyNotFound);
        }
        Ok(())
    }

    /// Executes a put request.
    ///
    /// # Errors
    /// The lease, or a value to keep, does not exist, or the disk failed.
    pub fn put(&mut self, request: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.check_put(request)?;
        let needs_old = request.prev_kv || request.ignore_value || request.ignore_lease;
        let old = match self.index.find(&request.key, self.revision()) {
            Some(revision) if needs_old => Some(self.load(revision)?),
            _ => None,
        };
        let revision = self.next();
        let written = self.index.put(&request.key, revision);
        let mut kv = KeyValue {
            key: request.key.clone(),
            value: request.value.clone(),
            lease: request.lease,
            create_revision: written.create_revision,
            version: written.version,
            mod_revision: revision.main,
        };
        if let Some(old) = &old {
            if request.ignore_value {
                kv.value = old.value.clone();
            }
            if request.ignore_lease {
                kv.lease = old.lease;
            }
        }
        self.leases.attach(&kv.key, kv.lease, |key| self.index.shared(key));
        self.changes.push(Change { revision, tombstone: false, kv, previous: written.previous });
        Ok(pb::PutResponse { header: self.header(), prev_kv: if request.prev_kv { old } else { None } })
    }

    /// Executes a delete request.
    pub fn delete_range(&mut self, request: &pb::DeleteRangeRequest) -> Result<pb::DeleteRangeResponse, Error> {
        let mut found: Vec<(Bytes, Revision)> = Vec::new();
        let range = KeyRange::new(&request.key, &request.range_end);
        self.index.visit(&range, self.revision(), |key, revision| found.push((Bytes::copy_from_slice(key), revision)));
        let mut response =
            pb::DeleteRangeResponse { deleted: i64::try_from(found.len()).unwrap_or(i64::MAX), ..Default::default() };
        for (key, previous) in found {
            if request.prev_kv {
                response.prev_kvs.push(self.load(previous)?);
            }
            self.delete(key);
        }
        response.header = self.header();
        Ok(response)
    }

    /// Deletes a key, if it exists.
    pub fn delete(&mut self, key: Bytes) {
        let revision = self.next();
        if let Some(previous) = self.index.delete(&key, revision) {
            self.leases.detach(&key);
            let kv = KeyValue { key, mod_revision: revision.main, ..Default::default() };
            self.changes.push(Change { revision, tombstone: true, kv, previous: Some(previous) });
        }
    }

    /// Evaluates the comparisons and executes one of the branches.
    ///
    /// # Errors
    /// An operation of the selected branch is rejected, in which case nothing is changed; or the disk failed.
    pub fn txn(&mut self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        // All comparisons, including nested ones, see the state before the transaction.
        let plan = self.plan(request)?;
        self.check(&plan)?;
        self.run(&plan)
    }

    fn plan<'r>(&self, request: &'r pb::TxnRequest) -> Result<Plan<'r>, Error> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = succeeded && self.evaluate_compare(compare)?;
        }
        let mut steps = Vec::new();
        for op in if succeeded { &request.success } else { &request.failure } {
            match &op.request {
                Some(Request::RequestRange(r)) => steps.push(Step::Range(r)),
                Some(Request::RequestPut(r)) => steps.push(Step::Put(r)),
                Some(Request::RequestDeleteRange(r)) => steps.push(Step::Delete(r)),
                Some(Request::RequestTxn(r)) => steps.push(Step::Txn(self.plan(r)?)),
                None => return Err(Rejection::KeyNotFound.into()),
            }
        }
        Ok(Plan { succeeded, steps })
    }

    /// Finds all reasons for a rejection before the first change.
    fn check(&self, plan: &Plan<'_>) -> Result<(), Rejection> {
        for step in &plan.steps {
            match step {
                Step::Range(r) => {
                    read::read_at(r.revision, self.base, self.compacted)?;
                }
                Step::Put(r) => self.check_put(r)?,
                Step::Delete(_) => {}
                Step::Txn(nested) => self.check(nested)?,
            }
        }
        Ok(())
    }

    fn run(&mut self, plan: &Plan<'_>) -> Result<pb::TxnResponse, Error> {
        let mut responses = Vec::with_capacity(plan.steps.len());
        for step in &plan.steps {
            let response = match step {
                Step::Range(r) => Response::ResponseRange(self.range(r)?),
                Step::Put(r) => Response::ResponsePut(self.put(r)?),
                Step::Delete(r) => Response::ResponseDeleteRange(self.delete_range(r)?),
                Step::Txn(nested) => Response::ResponseTxn(self.run(nested)?),
            };
            responses.push(pb::ResponseOp { response: Some(response) });
        }
        Ok(pb::TxnResponse { header: self.header(), succeeded: plan.succeeded, responses })
    }

    fn evaluate_compare(&self, compare: &pb::Compare) -> Result<bool, Error> {
        let mut found = Vec::new();
        let range = KeyRange::new(&compare.key, &compare.range_end);
        self.index.visit(&range, self.revision(), |_, revision| found.push(revision));
        if found.is_empty() {
            // A missing key compares as one with zero counters, but has no value to compare with.
            return Ok(compare.target() != CompareTarget::Value && compare_one(compare, &KeyValue::default()));
        }
        for revision in found {
            // Every update of an API server compares this, and the old value has often left the memory.
            let kv = match compare.target() {
                CompareTarget::Mod => KeyValue { mod_revision: revision.main, ..KeyValue::default() },
                _ => self.load(revision)?,
            };
            if !compare_one(compare, &kv) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Records as a transaction sees them, including its own.
struct TxnView<'t, 'a, L>(&'t Transaction<'a, L>);

impl<L: Load> Load for TxnView<'_, '_, L> {
    fn load(&self, revision: Revision) -> Result<KeyValue, Error> {
        self.0.load(revision)
    }
}

/// Returns the ranges of a transaction that has nothing else, so that the order of its operations does not matter.
pub fn only_ranges(request: &pb::TxnRequest) -> Option<Vec<&pb::RangeRequest>> {
    fn range(op: &pb::RequestOp) -> Option<&pb::RangeRequest> {
        match &op.request {
            Some(Request::RequestRange(range)) => Some(range),
            _ => None,
        }
    }
    request.compare.is_empty().then(|| request.success.iter().map(range).collect()).flatten()
}

fn compare_one(compare: &pb::Compare, kv: &KeyValue) -> bool {
    let number = |actual: i64| actual.cmp(&target_number(compare));
    let ordering = match compare.target() {
        CompareTarget::Version => number(kv.version),
        CompareTarget::Create => number(kv.create_revision),
        CompareTarget::Mod => number(kv.mod_revision),
        CompareTarget::Lease => number(kv.lease),
        CompareTarget::Value => match &compare.target_union {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.as_ref().cmp(b""),
        },
    };
    match compare.result() {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
    }
}

/// Returns the operand of a comparison; 0 if its type does not match the target.
fn target_number(compare: &pb::Compare) -> i64 {
    match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(n)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(n)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(n)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(n))) => *n,
        _ => 0,
    }
}
