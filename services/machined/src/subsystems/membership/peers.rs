//! Calls to the members of the store (Corten's etcd). The calls go to the peer port, which answers even without a
//! quorum.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use hyper_util::rt::TokioIo;
use machine_api::v1::{StoreMember, VersionRequest};
use rustls_pki_types::ServerName;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::cluster_client::ClusterClient;
use store_api::etcdserverpb::maintenance_client::MaintenanceClient;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use crate::identity::discovery::{self, CONTROL_PLANE_NAME};
use crate::machine::Paths;

pub(crate) const PORT: u16 = 2380;
/// The timeout for a member to answer, and separately for the member to confirm its answer with a quorum. This is
/// longer than an election.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// If a connection is not accepted within this time, the member is assumed to be behind a firewall, which `dial` then
/// tries to open. The kernel repeats the SYN after a second, so the pending attempt can still succeed.
const FIREWALL_SUSPECTED_AFTER: Duration = Duration::from_millis(200);

/// How a member answers a request for the list of members.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    /// The member confirms with a quorum that its list is current.
    Linearizable,
    /// The member answers from its local state, which may be outdated.
    Local,
}

/// What one member reports about its cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct View {
    pub(super) host: String,
    pub(super) cluster: u64,
    pub(super) member: u64,
    pub(super) revision: i64,
    /// Set if a quorum has confirmed that `members` is current.
    pub(super) has_quorum: bool,
    pub(super) members: Vec<StoreMember>,
}

pub(crate) fn url(ip: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(ip, PORT))
}

/// Returns the host of a member's peer URL.
pub(crate) fn host(member: &StoreMember) -> Option<String> {
    let (_scheme, authority) = member.peer_urls.first()?.split_once("://")?;
    let (host, _port) = authority.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']']).to_owned())
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the store: {error}"))
}

/// Connects to a member with the API server's client certificate.
pub(crate) async fn connect(paths: &Paths, host: &str, port: u16) -> Result<Channel, Status> {
    let file = |name: &str| paths.at(format!("/etc/kubernetes/pki/{name}"));
    let cert = file("apiserver-etcd-client.crt");
    let key = file("apiserver-etcd-client.key");
    let tls = daemon::tls::client_config(&file("etcd/ca.crt"), Some((&cert, &key))).map_err(unavailable)?;
    let connector = TlsConnector::from(tls);
    let host = host.to_owned();
    let paths = paths.clone();
    let service = tower::service_fn(move |_: tonic::codegen::http::Uri| {
        let connector = connector.clone();
        let host = host.clone();
        let paths = paths.clone();
        async move {
            let tcp = dial(&paths, &host, port).await?;
            tcp.set_nodelay(true)?;
            let name = ServerName::try_from(CONTROL_PLANE_NAME).map_err(std::io::Error::other)?;
            Ok::<_, std::io::Error>(TokioIo::new(connector.connect(name, tcp).await?))
        }
    });
    // The connector ignores this URL.
    let connected = Endpoint::from_static("http://store").connect_with_connector(service).await;
    connected.map_err(|error| unavailable(daemon::chain(&error)))
}

/// Opens a connection. If the host does not accept it quickly, this also calls the host's machine API, because the
/// host's firewall admits a machine after any such call.
async fn dial(paths: &Paths, host: &str, port: u16) -> std::io::Result<TcpStream> {
    let open_firewall = async {
        tokio::time::sleep(FIREWALL_SUSPECTED_AFTER).await;
        if let Ok(mut client) = discovery::connect(paths, host).await {
            let _ = client.version(VersionRequest {}).await;
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        connected = TcpStream::connect((host, port)) => connected,
        never = open_firewall => never,
    }
}

/// Queries these hosts concurrently, and returns the views of those that run a member.
pub(super) async fn survey(paths: &Paths, hosts: &BTreeSet<String>) -> Vec<View> {
    join_all(hosts.iter().map(|host| view(paths, host))).await.into_iter().flatten().collect()
}

async fn view(paths: &Paths, host: &str) -> Option<View> {
    let local = async {
        let channel = connect(paths, host, PORT).await?;
        let status = MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await?.into_inner();
        let members = list(channel.clone(), Consistency::Local).await?;
        Ok::<_, Status>((status.header.unwrap_or_default(), members, channel))
    };
    let (header, members, channel) = timeout(ANSWER_TIMEOUT, local).await.ok()?.ok()?;
    let confirmed = timeout(ANSWER_TIMEOUT, list(channel, Consistency::Linearizable)).await.ok().and_then(Result::ok);
    Some(View {
        host: host.to_owned(),
        cluster: header.cluster_id,
        member: header.member_id,
        revision: header.revision,
        has_quorum: confirmed.is_some(),
        members: confirmed.unwrap_or(members),
    })
}

/// Lists the members that are known to the member at `own`, with or without a quorum. The list is empty if that member
/// does not answer.
pub(crate) async fn known(paths: &Paths, own: IpAddr) -> Vec<StoreMember> {
    let listed = async { list(connect(paths, &own.to_string(), PORT).await?, Consistency::Local).await };
    timeout(ANSWER_TIMEOUT, listed).await.ok().and_then(Result::ok).unwrap_or_default()
}

async fn list(channel: Channel, consistency: Consistency) -> Result<Vec<StoreMember>, Status> {
    let linearizable = consistency == Consistency::Linearizable;
    let list = ClusterClient::new(channel).member_list(pb::MemberListRequest { linearizable }).await?.into_inner();
    let member = |m: pb::Member| StoreMember {
        id: m.id,
        name: m.name,
        peer_urls: m.peer_urls,
        client_urls: m.client_urls,
        learner: m.is_learner,
        // The member list says nothing about health.
        healthy: false,
    };
    Ok(list.members.into_iter().map(member).collect())
}

/// Adds a learner (a member that does not vote yet) through the member on the host `via`. Returns the learner's ID.
pub(super) async fn add(paths: &Paths, via: &str, url: String) -> Result<u64, Status> {
    let request = pb::MemberAddRequest { peer_urls: vec![url], is_learner: true };
    let added = change(paths, via, |mut client| async move { client.member_add(request).await }).await?;
    added.member.map(|member| member.id).ok_or_else(|| unavailable("the new member is missing from its answer"))
}

pub(super) async fn promote(paths: &Paths, via: &str, id: u64) -> Result<(), Status> {
    let request = pb::MemberPromoteRequest { id };
    change(paths, via, |mut client| async move { client.member_promote(request).await }).await.map(drop)
}

pub(super) async fn update(paths: &Paths, via: &str, id: u64, url: String) -> Result<(), Status> {
    let request = pb::MemberUpdateRequest { id, peer_urls: vec![url] };
    change(paths, via, |mut client| async move { client.member_update(request).await }).await.map(drop)
}

pub(super) async fn remove(paths: &Paths, via: &str, id: u64) -> Result<(), Status> {
    let request = pb::MemberRemoveRequest { id };
    change(paths, via, |mut client| async move { client.member_remove(request).await }).await.map(drop)
}

async fn change<T, F>(paths: &Paths, via: &str, call: impl FnOnce(ClusterClient<Channel>) -> F) -> Result<T, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let changed = async { call(ClusterClient::new(connect(paths, via, PORT).await?)).await };
    let late = |_| unavailable(format!("the member at {via} does not answer"));
    Ok(timeout(CHANGE_TIMEOUT, changed).await.map_err(late)??.into_inner())
}
