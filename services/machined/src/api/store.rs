//! The RPCs that inspect and maintain the store (Corten's etcd): members, status, snapshots, defragmentation, alarms
//! and leadership. They are forwarded to this machine's member, with the API server's client certificate.

use std::sync::Arc;

use machine_api::v1::*;
use machine_config::Role;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::alarm_request::AlarmAction;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::transport::Channel;

use super::Running;
use crate::machine::Machine;
use crate::subsystems::{membership, snapshots};

pub(super) type SnapshotStream = futures_util::stream::BoxStream<'static, Result<Data, Status>>;

pub(super) fn require_control_plane(running: &Running) -> Result<(), Status> {
    match running.config.role {
        Role::ControlPlane(_) => Ok(()),
        Role::Worker => Err(Status::failed_precondition("a worker has no store: ask a control-plane machine")),
    }
}

async fn connect(machine: &Machine, running: &Running) -> Result<Channel, Status> {
    require_control_plane(running)?;
    membership::connect(machine, running).await
}

pub(super) async fn members(machine: &Machine, running: &Running) -> Result<StoreMembersResponse, Status> {
    require_control_plane(running)?;
    Ok(StoreMembersResponse { members: membership::cluster(machine, running).await?.members })
}

pub(super) async fn status(machine: &Machine, running: &Running) -> Result<StoreStatusResponse, Status> {
    let mut client = MaintenanceClient::new(connect(machine, running).await?);
    let status = client.status(pb::StatusRequest {}).await?.into_inner();
    let header = status.header.unwrap_or_default();
    Ok(StoreStatusResponse {
        id: header.member_id,
        cluster_id: header.cluster_id,
        leader: status.leader,
        term: status.raft_term,
        applied_index: status.raft_applied_index,
        revision: header.revision,
        size_bytes: status.db_size,
        learner: status.is_learner,
        version: status.version,
        errors: status.errors,
    })
}

pub(super) async fn snapshot(machine: &Machine, running: &Running) -> Result<SnapshotStream, Status> {
    let channel = connect(machine, running).await?;
    Ok(stream(snapshots::take(channel, running.config.cluster_identity()).await?.chunks))
}

/// Saves a snapshot in each destination of the scheduled snapshots.
pub(super) async fn back_up(machine: Arc<Machine>, running: Arc<Running>) -> Result<StoreBackUpResponse, Status> {
    require_control_plane(&running)?;
    snapshots::on_demand::back_up(&machine, &running).await
}

/// Lists the old data directories that restores have kept. Unless `set_aside_only` is true, it also lists the scheduled
/// snapshots.
pub(super) async fn backups(
    machine: &Machine,
    running: &Running,
    set_aside_only: bool,
) -> Result<StoreBackupsResponse, Status> {
    require_control_plane(running)?;
    let set_aside = membership::data::QUEUE.run_with(&machine.paths, membership::old_data::list).await?;
    if set_aside_only {
        return Ok(StoreBackupsResponse { set_aside, ..StoreBackupsResponse::default() });
    }
    Ok(StoreBackupsResponse { set_aside, ..snapshots::fetch::list(&machine.paths, &running.config.cluster).await })
}

/// Streams one of the scheduled snapshots that [`backups`] lists.
pub(super) async fn fetch(
    machine: &Machine,
    running: &Running,
    backup: &StoreBackup,
) -> Result<SnapshotStream, Status> {
    require_control_plane(running)?;
    snapshots::fetch::read(&machine.paths, &running.config.cluster, backup).await.map(stream)
}

fn stream(chunks: snapshots::Chunks) -> SnapshotStream {
    Box::pin(chunks.map(|chunk| chunk.map(|bytes| Data { bytes: bytes.into() })))
}

pub(super) async fn defragment(machine: &Machine, running: &Running) -> Result<StoreDefragmentResponse, Status> {
    let mut client = MaintenanceClient::new(connect(machine, running).await?);
    client.defragment(pb::DefragmentRequest {}).await?;
    Ok(StoreDefragmentResponse {})
}

pub(super) async fn alarms(machine: &Machine, running: &Running, clear: bool) -> Result<StoreAlarmsResponse, Status> {
    let mut client = MaintenanceClient::new(connect(machine, running).await?);
    // Leaving member and alarm type unset selects all alarms.
    let action = if clear { AlarmAction::Deactivate } else { AlarmAction::Get };
    let response = client.alarm(pb::AlarmRequest { action: action.into(), ..Default::default() }).await?.into_inner();
    let line = |alarm: &pb::AlarmMember| format!("{:x} {}", alarm.member_id, alarm.alarm().as_str_name());
    Ok(StoreAlarmsResponse { alarms: response.alarms.iter().map(line).collect() })
}

pub(super) async fn move_leader(
    machine: &Machine,
    running: &Running,
    to: u64,
) -> Result<StoreMoveLeaderResponse, Status> {
    let mut client = MaintenanceClient::new(connect(machine, running).await?);
    client.move_leader(pb::MoveLeaderRequest { target_id: to }).await?;
    Ok(StoreMoveLeaderResponse {})
}
