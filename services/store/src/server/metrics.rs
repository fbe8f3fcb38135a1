//! The metrics page with etcd's names.

use daemon::metrics::{Family, Page};

use super::VERSION;
use crate::member::Member;

/// Formats all metrics for Prometheus.
pub async fn render(member: &Member) -> String {
    let metrics = &member.state.metrics;
    let (_, committed, applied) = member.consensus.progress();
    let leader = member.consensus.leader().await;
    let rows = [
        (
            Family::gauge("etcd_server_has_leader", "1 if this member knows of a leader, otherwise 0."),
            u64::from(leader.is_some()),
        ),
        (
            Family::gauge("etcd_server_is_leader", "1 if this member is the leader, otherwise 0."),
            u64::from(member.consensus.is_leader()),
        ),
        (Family::gauge("etcd_server_proposals_committed_total", "Index of the last committed Raft entry."), committed),
        (Family::gauge("etcd_server_proposals_applied_total", "Index of the last applied Raft entry."), applied),
        (Family::counter("etcd_server_proposals_failed_total", "Proposed changes that failed."), metrics.failed.get()),
        (Family::gauge("etcd_server_quota_backend_bytes", "Space quota of the database."), member.config.quota()),
        (Family::gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the Raft log."), metrics.log_bytes.get()),
    ];
    let mut page = Page::default();
    for (family, value) in rows {
        page.single(family, value);
    }
    database(&mut page, member);
    for (family, label, value) in [
        (
            Family::gauge("etcd_server_id", "Always 1. A label gives the member's ID."),
            "server_id",
            format!("{:x}", member.identity.member),
        ),
        (
            Family::gauge("etcd_server_version", "Always 1. A label gives the etcd version that the store reports."),
            "server_version",
            VERSION.to_owned(),
        ),
    ] {
        let name = page.family(family);
        page.sample(name, &[(label, &value)], 1);
    }
    for (family, durations) in [
        (
            Family::histogram("etcd_disk_wal_fsync_duration_seconds", "Time to sync the Raft log to disk."),
            &metrics.syncs,
        ),
        (
            Family::histogram("etcd_disk_backend_commit_duration_seconds", "Time to flush the database to disk."),
            &metrics.flushes,
        ),
    ] {
        let name = page.family(family);
        durations.render(&mut page, name);
    }
    page.process();
    page.into_text()
}

/// Writes the metrics of the keys, and of the operations on them.
fn database(page: &mut Page, member: &Member) {
    let metrics = &member.state.metrics;
    let mvcc = &member.state.mvcc;
    let number = |number: i64| u64::try_from(number).unwrap_or(0);
    let size = member.engine.size();
    let open_streams = metrics.streams[0].get().saturating_sub(metrics.streams[1].get());
    let rows = [
        (Family::gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the database."), size),
        (
            Family::gauge(
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Size of the database in use, which equals its total size.",
            ),
            size,
        ),
        (Family::counter("etcd_mvcc_range_total", "Range (read) operations."), metrics.ranges.get()),
        (Family::counter("etcd_mvcc_put_total", "Put operations."), metrics.puts.get()),
        (Family::counter("etcd_mvcc_delete_total", "Delete operations."), metrics.deletes.get()),
        (Family::counter("etcd_mvcc_txn_total", "Transactions with more than one operation."), metrics.txns.get()),
        (Family::gauge("etcd_debugging_mvcc_keys_total", "Keys in the store."), mvcc.keys() as u64),
        (
            Family::gauge("etcd_debugging_mvcc_current_revision", "Current revision of the store."),
            number(mvcc.revision()),
        ),
        (
            Family::gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction."),
            number(mvcc.compacted()),
        ),
        (Family::gauge("etcd_debugging_mvcc_watch_stream_total", "Open watch streams."), open_streams),
    ];
    for (family, value) in rows {
        page.single(family, value);
    }
}
