//! Reference model, independent of the state machine: a map, a revision, and the result of each committed request.
//!
//! Every simulated request writes its unique number, which identifies it in the log.

use std::collections::BTreeMap;

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::compare::TargetUnion;
use store_api::etcdserverpb::request_op::Request;

use crate::command::{Command, Operation};

/// Result of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Done {
    /// Revision created by the request.
    pub revision: i64,
    /// Set if the comparisons succeeded.
    pub succeeded: bool,
}

/// A key's value as of a revision.
type Version = (i64, Option<Vec<u8>>);

/// Key-value state after all entries committed so far.
#[derive(Default)]
pub struct Model {
    /// Number of revisions created, excluding the initial one.
    writes: i64,
    /// Values by key and revision.
    keys: BTreeMap<Vec<u8>, Vec<Version>>,
    done: BTreeMap<Vec<u8>, Done>,
}

impl Model {
    pub fn revision(&self) -> i64 {
        self.writes + 1
    }

    /// Result of a request.
    pub fn done(&self, number: &[u8]) -> Option<Done> {
        self.done.get(number).copied()
    }

    /// Returns the value of a key at a revision, with its mod revision.
    pub fn value(&self, key: &[u8], at: i64) -> Option<(i64, &[u8])> {
        let (revision, value) = self.keys.get(key)?.iter().rev().find(|(revision, _)| *revision <= at)?;
        value.as_deref().map(|value| (*revision, value))
    }

    /// Applies the next committed entry.
    ///
    /// # Errors
    /// Fails if a request was committed twice.
    pub fn execute(&mut self, command: &Command) -> Result<(), String> {
        for proposal in command.proposals() {
            match &proposal.operation {
                Some(Operation::Put(put)) => self.change(true, &[Request::RequestPut(put.clone())])?,
                Some(Operation::Txn(txn)) => {
                    let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
                    let branch = if succeeded { &txn.success } else { &txn.failure };
                    let requests: Vec<Request> = branch.iter().filter_map(|op| op.request.clone()).collect();
                    self.change(succeeded, &requests)?;
                }
                // No other simulated request modifies keys.
                _ => {}
            }
        }
        Ok(())
    }

    fn holds(&self, compare: &pb::Compare) -> bool {
        let now = self.value(&compare.key, i64::MAX).map(|(_, value)| value);
        matches!(&compare.target_union, Some(TargetUnion::Value(value)) if now == Some(value))
    }

    fn change(&mut self, succeeded: bool, requests: &[Request]) -> Result<(), String> {
        let revision = self.revision() + 1;
        for request in requests {
            match request {
                Request::RequestPut(put) => {
                    self.write(&put.key, revision, Some(put.value.to_vec()));
                    if self.done.insert(put.value.to_vec(), Done { revision, succeeded }).is_some() {
                        return Err(format!("request {} happened twice", String::from_utf8_lossy(&put.value)));
                    }
                    self.writes = revision - 1;
                }
                Request::RequestDeleteRange(delete) if self.value(&delete.key, i64::MAX).is_some() => {
                    self.write(&delete.key, revision, None);
                    self.writes = revision - 1;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn write(&mut self, key: &[u8], revision: i64, value: Option<Vec<u8>>) {
        self.keys.entry(key.to_vec()).or_default().push((revision, value));
    }
}
