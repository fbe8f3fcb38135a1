//! The RPCs that list, back up, restore and move the volumes of the service `local-storage`. The module
//! `crate::storage` does the work, and this module streams the progress to the client.

use apimachinery::names;
use client::Client;
use daemon::task;
use machine_api::v1::*;
use storage_api::BackupId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use volume_backup::Backup;

use super::{Running, api_client};
use crate::machine::Machine;
use crate::storage::{self, Claim, Cluster, Error, Operation, Restore};

pub(super) type Progress = UnboundedReceiverStream<Result<VolumeProgress, Status>>;

pub(super) async fn list(machine: &Machine, running: &Running) -> Result<VolumesResponse, Status> {
    let volumes = storage::list(&api_client(machine, running)?).await?;
    Ok(VolumesResponse { volumes, ..VolumesResponse::default() })
}

/// Lists the volumes on this machine's disks. `running` is `None` while the machine has not joined a cluster.
pub(super) async fn records(machine: &Machine, running: Option<&Running>, is_admin: bool) -> VolumesResponse {
    let mut found = storage::records::read(&machine.paths).await;
    for volume in found.volumes.iter_mut().chain(&mut found.deleted) {
        volume.node = running.map(|running| running.node.hostname.clone()).unwrap_or_default();
        // Only administrators get the record, because it contains the labels and annotations of the volume's claim.
        if !is_admin {
            volume.record.clear();
        }
    }
    found
}

/// Lists the backups in the bucket. An empty namespace or claim in the request matches all.
pub(super) async fn backups(
    machine: &Machine,
    running: &Running,
    wanted: &VolumeBackupsRequest,
) -> Result<VolumeBackupsResponse, Status> {
    let matches = |wanted: &str, name: &str| wanted.is_empty() || wanted == name;
    let mut all = storage::repository(&running.config)?.list().await.map_err(Error::from)?;
    all.retain(|Backup { id, .. }| matches(&wanted.namespace, &id.namespace) && matches(&wanted.claim, &id.claim));
    // Listing backups must work even while Kubernetes is down. In that case, the cluster ID in the response is empty.
    let cluster = match api_client(machine, running) {
        Ok(api) => Cluster::observe(&api, &running.config.cluster.name).await.map_err(Status::from),
        Err(status) => Err(status),
    };
    let cluster = cluster.unwrap_or_else(|status| {
        tracing::warn!("cannot tell which backups are from this cluster: {}", status.message());
        Cluster::default()
    });
    let backups = all.into_iter().map(|backup| cluster.describe(backup)).collect();
    Ok(VolumeBackupsResponse { backups, cluster: cluster.id })
}

pub(super) async fn pin(running: &Running, request: &VolumePinRequest) -> Result<VolumePinResponse, Status> {
    let backup = parse_id(&request.backup)?;
    let repository = storage::repository(&running.config)?;
    let outcome = if request.pinned { repository.pin(&backup).await } else { repository.unpin(&backup).await };
    outcome.map_err(Error::from)?;
    Ok(VolumePinResponse {})
}

fn parse_id(text: &str) -> Result<BackupId, Status> {
    text.parse().map_err(|error| Status::invalid_argument(format!("{text:?} {error}")))
}

/// Refuses an operation that needs a new backup, if the cluster may not write one.
fn check_writable(running: &Running) -> Result<(), Error> {
    let is_read_only = running.config.cluster.storage.backups.as_ref().is_some_and(|backups| backups.read_only);
    if is_read_only { Err(Error::ReadOnly) } else { Ok(()) }
}

pub(super) fn back_up(machine: &Machine, running: &Running, claim: VolumeClaim) -> Result<Progress, Status> {
    check_writable(running)?;
    start(machine, running, Some(claim), |operation| async move { operation.back_up().await })
}

pub(super) fn move_to(machine: &Machine, running: &Running, request: VolumeMoveRequest) -> Result<Progress, Status> {
    check_writable(running)?;
    let VolumeMoveRequest { claim, node } = request;
    start(machine, running, claim, |operation| async move { operation.move_to(&node).await })
}

pub(super) fn restore(machine: &Machine, running: &Running, request: VolumeRestoreRequest) -> Result<Progress, Status> {
    let VolumeRestoreRequest { claim, backup, node, storage_class, replaces } = request;
    let backup = parse_id(&backup)?;
    let node = Some(node).filter(|node| !node.is_empty());
    let class = Some(storage_class).filter(|class| !class.is_empty());
    let replaces = Some(replaces).filter(|volume| !volume.is_empty());
    let config = running.config.clone();
    start(machine, running, claim, |operation| async move {
        operation
            .restore(&storage::repository(&config)?, Restore { backup, node, class, replaces, template: None })
            .await
    })
}

pub(super) fn bind(machine: &Machine, running: &Running, request: VolumeBindRequest) -> Result<Progress, Status> {
    let (api, claim) = prepare(machine, running, request.claim.clone())?;
    Ok(spawn(api, claim, |operation| async move { operation.bind(&request).await }))
}

/// Starts an operation that needs the bucket for backups.
fn start<F: Future<Output = Result<String, Error>> + Send + 'static>(
    machine: &Machine,
    running: &Running,
    claim: Option<VolumeClaim>,
    work: impl FnOnce(Operation) -> F,
) -> Result<Progress, Status> {
    let (api, claim) = prepare(machine, running, claim)?;
    if running.config.cluster.storage.backups.is_none() {
        return Err(Error::NoBackups.into());
    }
    Ok(spawn(api, claim, work))
}

/// Checks that this machine can operate on the claim.
fn prepare(machine: &Machine, running: &Running, claim: Option<VolumeClaim>) -> Result<(Client, Claim), Status> {
    let api = api_client(machine, running)?;
    let VolumeClaim { namespace, name } = claim.unwrap_or_default();
    let claim = Claim { namespace, name };
    // The namespace and the name become parts of URL paths, so they must be valid. Each validator returns a list of
    // problems.
    if !names::dns1123_label(&claim.namespace).is_empty() || !names::dns1123_subdomain(&claim.name).is_empty() {
        return Err(Status::invalid_argument(format!("{claim} is not the name of a PVC")));
    }
    if !running.config.cluster.storage.enabled {
        return Err(Error::Disabled.into());
    }
    Ok((api, claim))
}

/// Starts an operation on a claim, and returns the stream of its progress. The operation runs to its end even if the
/// client disconnects, so that it always cleans up after itself.
fn spawn<F: Future<Output = Result<String, Error>> + Send + 'static>(
    api: Client,
    claim: Claim,
    work: impl FnOnce(Operation) -> F,
) -> Progress {
    let (sender, receiver) = mpsc::unbounded_channel();
    let progress_sender = sender.clone();
    let report_progress = Box::new(move |message| drop(progress_sender.send(Ok(VolumeProgress { message }))));
    let work = work(Operation { api, claim, report_progress });
    tokio::spawn(task::isolated(async move {
        let _ = sender.send(work.await.map(|message| VolumeProgress { message }).map_err(Status::from));
    }));
    UnboundedReceiverStream::new(receiver)
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        match error {
            Error::Api(_) | Error::Bucket(_) | Error::Timeout(_) => Status::unavailable(error.to_string()),
            _ => Status::failed_precondition(error.to_string()),
        }
    }
}
