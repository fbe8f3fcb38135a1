//! Range reads: select revisions from the index, then load, filter, sort and limit the values.

use std::cmp::Ordering;

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use store_api::mvccpb::KeyValue;

use super::{Index, KeyRange, Load};
use crate::error::{Error, Rejection};
use crate::schema::Revision;

/// Determines the revision that a request reads at.
///
/// # Errors
/// The revision is in the future or compacted.
pub fn read_at(requested: i64, current: i64, compacted: i64) -> Result<i64, Rejection> {
    if requested > current {
        return Err(Rejection::FutureRevision);
    }
    let at = if requested > 0 { requested } else { current };
    if at < compacted { Err(Rejection::Compacted) } else { Ok(at) }
}

/// The revisions that a request selects, before values are loaded.
#[derive(Debug)]
pub struct Selected {
    revisions: Vec<Revision>,
    count: i64,
}

/// Selects revisions from the index, up to the limit of the request. The count covers all keys.
pub fn select(index: &Index, request: &pb::RangeRequest, at: i64) -> Selected {
    let wanted = match usize::try_from(request.limit) {
        _ if request.count_only => 0,
        Ok(limit) if limit > 0 && !needs_all(request) => limit,
        _ => usize::MAX,
    };
    let range = KeyRange::new(&request.key, &request.range_end);
    let mut live = index.live(&range, at);
    let revisions: Vec<_> = live.by_ref().take(wanted).map(|(_, revision)| revision).collect();
    let count = if live.next().is_some() { index.count_live(&range, at) } else { revisions.len() };
    Selected { revisions, count: i64::try_from(count).unwrap_or(i64::MAX) }
}

/// Loads the selected records and builds the response without its header.
///
/// # Errors
/// A record is corrupt, or the disk failed.
pub fn answer(selected: Selected, request: &pb::RangeRequest, records: &impl Load) -> Result<pb::RangeResponse, Error> {
    let Selected { revisions, count } = selected;
    let mut kvs = Vec::with_capacity(revisions.len());
    for revision in revisions {
        let kv = records.load(revision)?;
        if matches_filters(request, &kv) {
            kvs.push(kv);
        }
    }
    sort(request, &mut kvs);
    let matched = if needs_all(request) { kvs.len() } else { usize::try_from(count).unwrap_or(usize::MAX) };
    let mut more = false;
    if let Ok(limit @ 1..) = usize::try_from(request.limit)
        && !request.count_only
    {
        more = matched > limit;
        kvs.truncate(limit);
    }
    if request.keys_only {
        for kv in &mut kvs {
            kv.value.clear();
        }
    }
    Ok(pb::RangeResponse { header: None, kvs, more, count })
}

/// Tells whether filters or sorting need all records before the limit is applied.
fn needs_all(request: &pb::RangeRequest) -> bool {
    let filtered =
        [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision];
    filtered.iter().any(|bound| *bound != 0) || order(request).is_some()
}

/// Names what keeps a request from being answered in chunks, in etcd's words.
pub fn unstreamable(request: &pb::RangeRequest) -> Option<&'static str> {
    needs_all(request).then(|| if order(request).is_some() { "custom sort orders" } else { "revision filters" })
}

fn matches_filters(request: &pb::RangeRequest, kv: &KeyValue) -> bool {
    let within = |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(kv.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Returns the sort order that is left to apply: keys are ascending already, and other targets are ascending by
/// default.
fn order(request: &pb::RangeRequest) -> Option<(SortTarget, bool)> {
    match (request.sort_target(), request.sort_order()) {
        (SortTarget::Key, SortOrder::None | SortOrder::Ascend) => None,
        (target, order) => Some((target, order == SortOrder::Descend)),
    }
}

fn sort(request: &pb::RangeRequest, kvs: &mut [KeyValue]) {
    let Some((target, descend)) = order(request) else { return };
    let compare = |a: &KeyValue, b: &KeyValue| -> Ordering {
        match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    };
    kvs.sort_by(|a, b| if descend { compare(b, a) } else { compare(a, b) });
}
