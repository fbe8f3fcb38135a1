//! Consensus on openraft. The rest of the crate only uses [`Consensus`].
//!
//! A follower forwards proposals and ReadIndex requests to the leader ([`transport`], [`wire`]). Reads of its own state
//! wait until it has applied the ReadIndex. Two limits of openraft 0.10: a leader without a quorum does not step down
//! (it rejects proposals and goes silent), and a leadership transfer returns no result, so its success shows only in
//! who leads afterwards.
//!
//! Path of a proposal: [`Consensus::propose`] → [`batch`] (one entry for all that wait) → openraft → [`log::LogStore`]
//! → [`writer`] (one write to [`crate::wal`], one sync on a thread of its own) → committed →
//! [`state_machine::StateMachine`] → [`writer`] again (applied in memory; occasional flushes make it durable, and until
//! then the log can replay it) → reply. Everything but the sync happens on one [`thread`].

pub mod apply;
pub mod batch;
mod consensus;
pub mod election;
pub mod log;
pub mod membership;
pub mod network;
mod pipeline;
#[cfg(not(test))]
mod runtime;
#[cfg(test)]
mod sim;
pub mod state_machine;
pub mod thread;
pub mod transfer;
pub mod transport;
pub mod wire;
pub mod writer;

use std::sync::Arc;
use std::time::Duration;

use openraft::vote::RaftLeaderId;
use openraft::{Config, SnapshotPolicy};

use crate::command::{Command, Reply};
use crate::error::Error;
use membership::MemberNode;

pub use consensus::{Consensus, LeaderResult};

openraft::declare_raft_types!(
    /// Type parameters for openraft.
    pub Types:
        D = Command,
        R = Reply,
        NodeId = u64,
        Node = MemberNode,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = thread::Runtime,
);

/// Term and index of a log entry.
pub type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub type Entry = openraft::type_config::alias::EntryOf<Types>;
pub type Vote = openraft::type_config::alias::VoteOf<Types>;
/// A membership with the id of its log entry.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;

/// Creates a log id.
pub fn log_id(term: u64, index: u64) -> LogId {
    // In standard Raft the term identifies the leader; the member id is not part of the log id.
    let leader = openraft::impls::leader_id_std::LeaderId::new(term, 0);
    LogId { leader_id: leader.to_committed(), index }
}

/// Returns the term in which an entry was proposed.
pub fn term(id: &LogId) -> u64 {
    *id.leader_id
}

/// Creates the configuration of openraft; heartbeat and election timeout are in milliseconds.
///
/// `election` is the time from the last heartbeat of a leader to the election of the next one. A follower trusts its
/// leader for 60 % of it and then asks for votes (see [`mod@election`]), which leaves time for two rounds of messages
/// and two syncs. etcd asks for votes only after one to two election timeouts.
pub fn config(cluster: u64, heartbeat: u64, election: u64, snapshot_count: u64) -> Result<Arc<Config>, Error> {
    let lease = u64::try_from(election::lease(Duration::from_millis(election)).as_millis()).unwrap_or(election);
    let config = Config {
        cluster_name: format!("{cluster:x}"),
        heartbeat_interval: heartbeat,
        // openraft also uses the minimum as the time limit of a vote, and the maximum as the leader's lease.
        election_timeout_min: (lease / 2).max(heartbeat + 1),
        election_timeout_max: lease,
        // Members that cannot win do not disturb a leader, and a leader without a quorum goes silent, so that others
        // can be elected.
        enable_pre_vote: Some(true),
        quorum_loss_probe_interval: Some(2 * lease),
        // Applied entries become durable with a later sync: after a restart only an election shows what was committed.
        enable_leader_restore: Some(false),
        max_payload_entries: 1024,
        // A snapshot is free here, since the state machine is on disk already. It only allows to purge the log.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_count),
        // An entry can have a megabyte, so only a few are kept for followers that are slightly behind.
        max_in_snapshot_log_to_keep: snapshot_count.min(1000),
        replication_lag_threshold: snapshot_count.saturating_mul(2).max(10_000),
        purge_batch_size: 128,
        // Sized for a control plane; the defaults allocate megabytes.
        api_channel_size: Some(4096),
        notification_channel_size: Some(4096),
        // Used only for statistics, which are compiled out.
        log_stage_capacity: Some(1),
        ..Config::default()
    };
    Ok(Arc::new(config.validate().map_err(|e| Error::Layout(e.to_string()))?))
}

/// Triggers a snapshot whenever the log has grown by a certain size. The snapshot policy only counts entries, which can
/// have a megabyte each.
pub async fn purge_by_size(raft: openraft::Raft<Types, state_machine::StateMachine>, writer: writer::Writer) {
    loop {
        writer.grown().await;
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}
