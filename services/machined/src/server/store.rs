//! The Store* RPCs, forwarded to the local store member with the API server's client certificate.

use std::path::Path;
use std::process::Stdio;

use init_api::Request as InitRequest;
use machine_api::v1::*;
use machine_config::Role;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::alarm_request::AlarmAction;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{DataStream, Running, init_status};
use crate::args::STORE_DATA;
use crate::machine::Machine;
use crate::membership::plan::REVISION_BUMP;
use crate::membership::{self, peers};

const CLIENT_PORT: u16 = 2379;
const SERVICE: &str = "store";

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the store: {error}"))
}

pub(super) fn require_control_plane(running: &Running) -> Result<(), Status> {
    match running.config.role {
        Role::ControlPlane(_) => Ok(()),
        Role::Worker => Err(Status::failed_precondition("a worker has no store: ask a control-plane machine")),
    }
}

/// Connects to the local store member. One that has not had a quorum since it started answers only its peers.
pub(crate) async fn connect(machine: &Machine, running: &Running) -> Result<Channel, Status> {
    require_control_plane(running)?;
    if let Some(obstacle) = machine.membership.standing.borrow().obstacle() {
        return Err(Status::failed_precondition(obstacle));
    }
    match peers::connect(&machine.paths, "127.0.0.1", CLIENT_PORT).await {
        Ok(channel) => Ok(channel),
        Err(_) => peers::connect(&machine.paths, &running.node.ip.to_string(), peers::PORT).await,
    }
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

pub(super) async fn snapshot(machine: &Machine, running: &Running) -> Result<DataStream, Status> {
    let mut client = MaintenanceClient::new(connect(machine, running).await?);
    let mut chunks = client.snapshot(pb::SnapshotRequest {}).await?.into_inner();
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        loop {
            let chunk = match chunks.message().await {
                Ok(Some(chunk)) => Ok(Data { bytes: chunk.blob.to_vec() }),
                Ok(None) => return,
                Err(status) => Err(status),
            };
            let failed = chunk.is_err();
            if sender.send(chunk).await.is_err() || failed {
                return;
            }
        }
    });
    Ok(ReceiverStream::new(receiver))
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
    let line = |a: &pb::AlarmMember| format!("{:x} {}", a.member_id, a.alarm().as_str_name());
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

/// Extracts the store's flags that are needed to restore it as a single-member cluster.
fn restore_arguments(store: &str) -> Vec<String> {
    const NEEDED: [&str; 2] = ["--name=", "--initial-advertise-peer-urls="];
    let needed = |line: &&str| NEEDED.iter().any(|flag| line.starts_with(flag));
    store.lines().filter(needed).map(str::to_owned).collect()
}

pub(super) async fn restore(
    machine: &Machine,
    running: &Running,
    mut chunks: Streaming<Data>,
) -> Result<StoreRestoreResponse, Status> {
    require_control_plane(running)?;
    let mut changes = machine.membership.changes.lock().await;
    *changes += 1;
    // Next to the data directory, because rename cannot cross file systems.
    let data = machine.paths.at(STORE_DATA);
    let (file, fresh) = (data.with_extension("snapshot"), data.with_extension("restored"));
    let failed = |path: &Path, e: std::io::Error| Status::internal(format!("{}: {e}", path.display()));
    let mut out = tokio::fs::File::create(&file).await.map_err(|e| failed(&file, e))?;
    while let Some(chunk) = chunks.message().await? {
        out.write_all(&chunk.bytes).await.map_err(|e| failed(&file, e))?;
    }
    out.sync_all().await.map_err(|e| failed(&file, e))?;
    drop(out);
    let restored = run_restore(machine, running, &file, &fresh).await;
    let _ = tokio::fs::remove_file(&file).await;
    restored?;

    membership::data::inherit(&machine.paths).map_err(|e| Status::internal(e.to_string()))?;
    // Stop the store first, or it would write into the restored directory.
    machine.init.stop(SERVICE).await.map_err(init_status)?;
    let old = membership::data::attic(&machine.paths);
    let exchanged = exchange(&fresh, &data).map_err(|e| failed(&data, e));
    // Always restart it, with the old data if the exchange failed.
    machine.init.call(InitRequest::ServiceStart(SERVICE.to_owned())).await.map_err(init_status)?;
    exchanged?;
    membership::start(machine, running).await?;
    tokio::fs::rename(&fresh, &old).await.map_err(|e| failed(&old, e))?;
    Ok(StoreRestoreResponse { message: format!("restored; the previous data is kept in {}", old.display()) })
}

/// Swaps two sibling directories atomically and durably. With a missing directory the store would bootstrap an empty
/// cluster, and without the sync a power loss could undo an acknowledged restore.
fn exchange(one: &Path, other: &Path) -> std::io::Result<()> {
    renameat2(AT_FDCWD, one, AT_FDCWD, other, RenameFlags::RENAME_EXCHANGE)?;
    other.parent().map_or(Ok(()), |dir| std::fs::File::open(dir)?.sync_all())
}

/// Runs `store snapshot restore` to verify the snapshot and build a data directory, while the store keeps running.
async fn run_restore(machine: &Machine, running: &Running, file: &Path, fresh: &Path) -> Result<(), Status> {
    // The members of an earlier restore may all be off. The clock tells them later that this one is newer.
    let reached = membership::check_restore(machine, running).await?.max(jiff::Timestamp::now().as_microsecond());
    // May be left over from an interrupted restore.
    let _ = tokio::fs::remove_dir_all(fresh).await;
    membership::data::create(fresh).map_err(|e| Status::internal(e.to_string()))?;
    let arguments = machine.paths.at("/run/corten/args/store");
    let text = tokio::fs::read_to_string(&arguments)
        .await
        .map_err(|e| Status::internal(format!("{}: {e}", arguments.display())))?;
    let output = tokio::process::Command::new(machine.paths.at("/usr/bin/store"))
        .args(["snapshot", "restore"])
        .arg(file)
        .arg(format!("--data-dir={}", fresh.display()))
        .args(restore_arguments(&text))
        .args([format!("--bump-from={reached}"), format!("--bump-revision={REVISION_BUMP}")])
        .arg("--mark-compacted")
        // Members of an earlier restore of the same snapshot must see that this is another cluster.
        .arg(format!("--initial-cluster-token={:016x}", rand::random::<u64>()))
        .stdin(Stdio::null())
        .output()
        .await
        .map_err(unavailable)?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    // The store's text is etcd's, which suggests a flag that cortenctl does not have.
    if message.contains("--skip-hash-check") {
        return Err(Status::invalid_argument("the file ends without a checksum: it is truncated, or not a snapshot"));
    }
    Err(Status::invalid_argument(message.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_swap_is_all_or_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let (one, other) = (dir.path().join("one"), dir.path().join("other"));
        for path in [&one, &other] {
            std::fs::create_dir(path).unwrap();
            std::fs::write(path.join("name"), path.file_name().unwrap().as_encoded_bytes()).unwrap();
        }
        exchange(&one, &other).unwrap();
        let name = |path: &Path| std::fs::read_to_string(path.join("name")).unwrap();
        assert_eq!((name(&one), name(&other)), ("other".to_owned(), "one".to_owned()));
        assert!(exchange(&dir.path().join("nothing"), &other).is_err());
        assert_eq!(name(&other), "one");
    }

    #[test]
    fn a_restored_member_keeps_its_name_and_address() {
        let store = "--name=n1\n--data-dir=/var/lib/store\n--initial-advertise-peer-urls=https://10.0.0.1:2380\n\
                     --initial-cluster=n1=https://10.0.0.1:2380\n";
        assert_eq!(restore_arguments(store), ["--name=n1", "--initial-advertise-peer-urls=https://10.0.0.1:2380"]);
    }
}
