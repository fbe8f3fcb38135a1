//! Corruption check: the leader periodically compares checksums of the members' histories and raises the CORRUPT alarm
//! for members that differ from the majority.

use std::collections::BTreeMap;
use std::sync::Arc;

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;

use crate::command::{Operation, Proposal};
use crate::error::{Error, Rejection};
use crate::member::Member;
use crate::mvcc::Mvcc;
use crate::raft::transport::TrafficClass;

/// A checksum and the compacted revision that its history begins at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Checksum {
    hash: u32,
    compacted: i64,
}

/// Lists the members that differ from the majority, or from the leader if there is no majority. Checksums at different
/// compacted revisions are not comparable.
fn corrupt_members(leader: u64, sums: &BTreeMap<u64, Checksum>) -> Vec<u64> {
    let Some(own) = sums.get(&leader) else { return Vec::new() };
    let comparable = || sums.iter().filter(|(_, sum)| sum.compacted == own.compacted);
    let votes = |hash: u32| comparable().filter(|(_, sum)| sum.hash == hash).count();
    let all = comparable().count();
    let right = comparable().map(|(_, sum)| sum.hash).find(|hash| votes(*hash) * 2 > all).unwrap_or(own.hash);
    comparable().filter(|(_, sum)| sum.hash != right).map(|(id, _)| *id).collect()
}

/// Runs the check periodically until `shutdown`, while this member leads.
pub(crate) async fn run(member: Arc<Member>, shutdown: daemon::Shutdown) {
    let period = member.config.cluster.corrupt_check_time;
    if period.is_zero() {
        return;
    }
    loop {
        tokio::select! {
            () = shutdown.wait() => return,
            () = tokio::time::sleep(period) => {}
        }
        if member.consensus.is_leader()
            && !member.consensus.transport().is_single_member()
            && let Err(error) = check(&member).await
        {
            tracing::warn!(%error, "corruption check failed");
        }
    }
}

async fn check(member: &Arc<Member>) -> Result<(), Error> {
    let revision = member.state.mvcc.revision();
    let mut sums = BTreeMap::from([(member.identity.member, own_checksum(member, revision).await?)]);
    for (id, ..) in member.consensus.members() {
        if id == member.identity.member {
            continue;
        }
        let mut peer = MaintenanceClient::new(member.consensus.transport().channel(id, TrafficClass::Snapshots)?);
        match tokio::time::timeout(member.consensus.limit(), peer.hash_kv(pb::HashKvRequest { revision })).await {
            Ok(Ok(response)) => {
                let response = response.into_inner();
                sums.insert(id, Checksum { hash: response.hash, compacted: response.compact_revision });
            }
            // The member is down or behind; a later check covers it.
            Ok(Err(error)) => tracing::debug!(member = %format!("{id:x}"), %error, "failed to get the member's hash"),
            Err(_) => tracing::debug!(member = %format!("{id:x}"), "timed out getting the member's hash"),
        }
    }
    for id in corrupt_members(member.identity.member, &sums) {
        tracing::error!(member = %format!("{id:x}"), revision, ?sums, "hash mismatch between members: raising the CORRUPT alarm");
        let alarm = pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Activate.into(),
            member_id: id,
            alarm: pb::AlarmType::Corrupt.into(),
        };
        member.consensus.propose(Proposal::by_store(Operation::Alarm(alarm))).await?;
    }
    tracing::info!(revision, members = sums.len(), "corruption check finished");
    Ok(())
}

async fn own_checksum(member: &Arc<Member>, revision: i64) -> Result<Checksum, Error> {
    wait_for_compaction(member).await;
    let mvcc = member.state.mvcc.clone();
    let hash = tokio::task::spawn_blocking(move || checksum(&mvcc, revision));
    let (hash, _, compacted) = hash.await.map_err(|e| Error::Consensus(e.to_string()))??;
    Ok(Checksum { hash, compacted })
}

/// Computes the checksum over the history up to `revision`, 0 being the newest. Returns it with that revision and the
/// compacted revision. Blocks.
///
/// # Errors
/// The revision is compacted or in the future, or the disk failed.
pub(crate) fn checksum(mvcc: &Mvcc, revision: i64) -> Result<(u32, i64, i64), Error> {
    let compacted = mvcc.compacted();
    let (hash, at) = mvcc.hash(revision)?;
    if mvcc.compacted() == compacted { Ok((hash, at, compacted)) } else { Err(Rejection::Compacted.into()) }
}

/// Waits until a running compaction has finished: before that, equal members have different records.
pub(crate) async fn wait_for_compaction(member: &Member) {
    let mut done = member.state.compacted.subscribe();
    // The channel closes only with the member.
    let _ = done.wait_for(|done| *done >= member.state.mvcc.compacted()).await;
}

/// Waits until this member has applied a revision, for at most half the limit of a request.
pub(crate) async fn wait_for_revision(member: &Member, revision: i64) {
    let mut published = member.state.hub.subscribe();
    // After a timeout the caller reports a future revision.
    let _ = tokio::time::timeout(member.consensus.limit() / 2, published.wait_for(|r| *r >= revision)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minority_hash_is_flagged_corrupt() {
        let sums = |list: &[(u64, u32, i64)]| -> BTreeMap<u64, Checksum> {
            list.iter().map(|(id, hash, compacted)| (*id, Checksum { hash: *hash, compacted: *compacted })).collect()
        };
        type Case<'a> = (&'a [(u64, u32, i64)], &'a [u64]);
        let cases: [Case; 6] = [
            (&[(1, 7, 0), (2, 7, 0), (3, 7, 0)], &[]),
            (&[(1, 7, 0), (2, 7, 0), (3, 8, 0)], &[3]),
            (&[(1, 8, 0), (2, 7, 0), (3, 7, 0)], &[1]),
            (&[(1, 7, 0), (2, 8, 0)], &[2]),
            (&[(1, 7, 0), (2, 8, 5)], &[]),
            (&[(2, 8, 5)], &[]),
        ];
        for (list, expected) in cases {
            assert_eq!(corrupt_members(1, &sums(list)), expected, "{list:?}");
        }
    }
}
