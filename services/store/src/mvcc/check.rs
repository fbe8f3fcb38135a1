//! Validation of requests before anything is read or proposed.

use std::collections::HashSet;

use bytes::Bytes;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use store_api::etcdserverpb::request_op::Request;

use super::KeyRange;
use crate::error::Rejection;

fn key(key: &Bytes) -> Result<(), Rejection> {
    if key.is_empty() { Err(Rejection::EmptyKey) } else { Ok(()) }
}

/// Validates a range request.
///
/// # Errors
/// The key is empty, or a sort option is unknown.
pub fn range(request: &pb::RangeRequest) -> Result<(), Rejection> {
    key(&request.key)?;
    let known = SortOrder::try_from(request.sort_order).is_ok() && SortTarget::try_from(request.sort_target).is_ok();
    if known { Ok(()) } else { Err(Rejection::InvalidSortOption) }
}

/// Validates a put request.
///
/// # Errors
/// The key is empty, or the request has a value or lease that it also asks to keep.
pub fn put(request: &pb::PutRequest) -> Result<(), Rejection> {
    key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Rejection::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Rejection::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete request.
///
/// # Errors
/// The key is empty.
pub fn delete_range(request: &pb::DeleteRangeRequest) -> Result<(), Rejection> {
    key(&request.key)
}

/// Validates a transaction with all of its operations.
///
/// # Errors
/// There are too many operations, an invalid operation, or a key that is changed twice.
pub fn txn(request: &pb::TxnRequest, max_ops: usize) -> Result<(), Rejection> {
    validate_ops(request, max_ops)?;
    changes(&request.success)?;
    changes(&request.failure)?;
    Ok(())
}

fn validate_ops(request: &pb::TxnRequest, max_ops: usize) -> Result<(), Rejection> {
    let ops = request.compare.len().max(request.success.len()).max(request.failure.len());
    let left = max_ops.checked_sub(ops).ok_or(Rejection::TooManyOps)?;
    request.compare.iter().try_for_each(|compare| key(&compare.key))?;
    for op in request.success.iter().chain(&request.failure) {
        match &op.request {
            Some(Request::RequestRange(r)) => range(r)?,
            Some(Request::RequestPut(r)) => put(r)?,
            Some(Request::RequestDeleteRange(r)) => delete_range(r)?,
            Some(Request::RequestTxn(r)) => validate_ops(r, left)?,
            None => return Err(Rejection::KeyNotFound),
        }
    }
    Ok(())
}

#[derive(Default)]
struct Changes<'r> {
    puts: HashSet<&'r [u8]>,
    deletes: Vec<KeyRange>,
}

impl<'r> Changes<'r> {
    /// Adds changes that can happen in the same transaction. No key may be changed by both.
    fn join(&mut self, other: Changes<'r>) -> Result<(), Rejection> {
        let deleted =
            |puts: &HashSet<&[u8]>, deletes: &[KeyRange]| puts.iter().any(|p| deletes.iter().any(|d| d.contains(p)));
        if deleted(&self.puts, &other.deletes)
            || deleted(&other.puts, &self.deletes)
            || !self.puts.is_disjoint(&other.puts)
        {
            return Err(Rejection::DuplicateKey);
        }
        self.absorb(other);
        Ok(())
    }

    fn absorb(&mut self, other: Changes<'r>) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

fn changes(ops: &[pb::RequestOp]) -> Result<Changes<'_>, Rejection> {
    let mut all = Changes::default();
    for op in ops {
        let mut one = Changes::default();
        match &op.request {
            Some(Request::RequestPut(r)) => {
                one.puts.insert(&r.key);
            }
            Some(Request::RequestDeleteRange(r)) => one.deletes.push(KeyRange::new(&r.key, &r.range_end)),
            Some(Request::RequestTxn(r)) => {
                // Only one of the branches is executed, so both may change the same keys.
                one = changes(&r.success)?;
                one.absorb(changes(&r.failure)?);
            }
            Some(Request::RequestRange(_)) | None => {}
        }
        all.join(one)?;
    }
    Ok(all)
}

/// Tells whether a transaction has puts or deletes.
pub fn writes(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Request::RequestTxn(r)) => writes(r),
        Some(Request::RequestPut(_) | Request::RequestDeleteRange(_)) => true,
        Some(Request::RequestRange(_)) | None => false,
    })
}

/// Tells whether a transaction only has serializable reads.
pub fn serializable(request: &pb::TxnRequest) -> bool {
    let local = |op: &pb::RequestOp| matches!(&op.request, Some(Request::RequestRange(r)) if r.serializable);
    !request.success.iter().chain(&request.failure).any(|op| !local(op)) && !request.success.is_empty()
}

/// Tells whether a transaction has puts, which are rejected when the store is full.
pub fn needs_space(request: &pb::TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|op| match &op.request {
        Some(Request::RequestTxn(r)) => needs_space(r),
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => false,
    })
}
