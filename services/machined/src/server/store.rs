//! The Store* RPCs, forwarded to the local store member with the API server's client certificate.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Stdio;

use hyper_util::rt::TokioIo;
use init_api::Request as InitRequest;
use machine_api::v1::*;
use machine_config::Role;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use rustls_pki_types::ServerName;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::alarm_request::AlarmAction;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use super::{DataStream, Running, init_status, services};
use crate::machine::Machine;

const PKI: &str = "/etc/kubernetes/pki";
const ADDRESS: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::LOCALHOST), 2379);
const DATA: &str = "/var/lib/store";
const SERVICE: &str = "store";
/// Moves the restored revision past any that clients of the old store have seen.
const BUMP: &str = "--bump-revision=1000000000";

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the store: {error}"))
}

/// Connects to the local store member.
async fn connect(machine: &Machine, running: &Running) -> Result<Channel, Status> {
    if !matches!(running.config.role, Role::ControlPlane(_)) {
        return Err(Status::failed_precondition("a worker has no store: ask a control-plane machine"));
    }
    connect_to(machine, ADDRESS).await
}

pub(super) async fn connect_to(machine: &Machine, address: (IpAddr, u16)) -> Result<Channel, Status> {
    let file = |name: &str| machine.paths.at(format!("{PKI}/{name}"));
    let (cert, key) = (file("apiserver-etcd-client.crt"), file("apiserver-etcd-client.key"));
    let tls = daemon::tls::client_config(&file("etcd/ca.crt"), Some((&cert, &key))).map_err(unavailable)?;
    let connector = TlsConnector::from(tls);
    let service = tower::service_fn(move |_: tonic::codegen::http::Uri| {
        let connector = connector.clone();
        async move {
            let tcp = TcpStream::connect(address).await?;
            let name = ServerName::from(address.0);
            Ok::<_, std::io::Error>(TokioIo::new(connector.connect(name, tcp).await?))
        }
    });
    // The connector ignores this URL.
    Endpoint::from_static("http://store")
        .connect_with_connector(service)
        .await
        .map_err(|e| unavailable(daemon::chain(&e)))
}

pub(super) async fn members(machine: &Machine, running: &Running) -> Result<StoreMembersResponse, Status> {
    let mut client = ClusterClient::new(connect(machine, running).await?);
    let list = client.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
    let member = |m: pb::Member| StoreMember {
        id: m.id,
        name: m.name,
        peer_urls: m.peer_urls,
        client_urls: m.client_urls,
        learner: m.is_learner,
    };
    Ok(StoreMembersResponse { members: list.members.into_iter().map(member).collect() })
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
    if !matches!(running.config.role, Role::ControlPlane(_)) {
        return Err(Status::failed_precondition("a worker has no store: ask a control-plane machine"));
    }
    // Next to the data directory, because rename cannot cross file systems.
    let data = machine.paths.at(DATA);
    let (file, fresh) = (data.with_extension("snapshot"), data.with_extension("restored"));
    let failed = |path: &Path, e: std::io::Error| Status::internal(format!("{}: {e}", path.display()));
    let mut out = tokio::fs::File::create(&file).await.map_err(|e| failed(&file, e))?;
    while let Some(chunk) = chunks.message().await? {
        out.write_all(&chunk.bytes).await.map_err(|e| failed(&file, e))?;
    }
    out.sync_all().await.map_err(|e| failed(&file, e))?;
    drop(out);
    let restored = run_restore(machine, &file, &fresh).await;
    let _ = tokio::fs::remove_file(&file).await;
    restored?;

    // Stop the store first, or it would write into the restored directory.
    services::stop(machine, SERVICE).await?;
    let old = data.with_extension(format!("before-{}", jiff::Timestamp::now().as_second()));
    let exchanged = exchange(&fresh, &data).map_err(|e| failed(&data, e));
    // Always restart it, with the old data if the exchange failed.
    machine.init.call(InitRequest::ServiceStart(SERVICE.to_owned())).await.map_err(init_status)?;
    exchanged?;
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
async fn run_restore(machine: &Machine, file: &Path, fresh: &Path) -> Result<(), Status> {
    // May be left over from an interrupted restore.
    let _ = tokio::fs::remove_dir_all(fresh).await;
    let arguments = machine.paths.at("/run/corten/args/store");
    let text = tokio::fs::read_to_string(&arguments)
        .await
        .map_err(|e| Status::internal(format!("{}: {e}", arguments.display())))?;
    let output = tokio::process::Command::new(machine.paths.at("/usr/bin/store"))
        .args(["snapshot", "restore"])
        .arg(file)
        .arg(format!("--data-dir={}", fresh.display()))
        .args(restore_arguments(&text))
        .args([BUMP, "--mark-compacted"])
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
