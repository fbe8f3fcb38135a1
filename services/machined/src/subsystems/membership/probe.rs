//! Checks that no other machine runs the cluster, just before a bootstrap or a restore would create a new cluster.
//!
//! The check delays every first boot, so it quickly gives up on a host that accepts no connection. But a busy machine
//! must not be mistaken for an absent machine, or there would be two clusters. The two can be told apart because a busy
//! machine's kernel accepts connections even while its servers are too slow to answer.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use machine_api::v1::VersionRequest;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::peers;
use super::plan::MembershipError;
use crate::config::Running;
use crate::identity::discovery;
use crate::machine::{Machine, Paths};

/// The time for which answers to the discovery broadcast are collected.
const DISCOVERY_WINDOW: Duration = Duration::from_millis(30);
/// Time for a host to accept a connection. The kernel repeats a lost SYN or ARP request after a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1250);
/// The time for a host that has accepted a connection to answer. It must expire before the timeout of the machine
/// API's client, because a client timeout would make the host look absent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

/// Fails if an API server or a store (Corten's etcd) presents a certificate of this cluster, if another machine is
/// being bootstrapped, or if one of the cluster's machines is too busy to answer.
pub(super) async fn check_no_cluster(machine: &Machine, running: &Running) -> Result<(), MembershipError> {
    let paths = &machine.paths;
    let endpoint = &running.config.cluster.endpoint;
    let node = &running.node;
    let machines = async {
        let nearby = discovery::broadcast(&running.config, node, DISCOVERY_WINDOW).await;
        // A busy machine may not answer the broadcast in time. But if it is waiting for the cluster, it has sent
        // broadcasts of its own, and is among the discovery clients.
        let known =
            [nearby, discovery::remembered(machine), machine.membership.discovery_clients.borrow().clone()].concat();
        let known: BTreeSet<String> = known.iter().map(ToString::to_string).collect();
        let mut hosts = known.clone();
        hosts.insert(endpoint.host.clone());
        // Do not probe this machine itself.
        hosts.retain(|host| !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback() || ip == node.ip));
        let kind = |host: &String| if known.contains(host) { HostKind::Machine } else { HostKind::Endpoint };
        join_all(hosts.iter().map(|host| check_no_cluster_at(paths, host, kind(host), node.ip))).await
    };
    let api_servers = discovery::through_endpoint(paths, &running.config, ANSWER_TIMEOUT);
    match tokio::join!(ask(&endpoint.host, endpoint.port, api_servers), machines) {
        (Reply::Answer(_), _) => Err(MembershipError::Exists(endpoint.to_string())),
        // The endpoint may be a load balancer without backends, so only the checks of the hosts decide.
        (Reply::Absent | Reply::Unresponsive, machines) => machines.into_iter().collect(),
    }
}

/// What is known about a host before it is asked.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostKind {
    /// The host has been seen as a machine of this cluster.
    Machine,
    /// The host is only the cluster's endpoint. It may be a load balancer, which accepts connections but cannot answer
    /// until the cluster exists.
    Endpoint,
}

/// Checks one host. Fails if a store answers there, if the host is being bootstrapped, or if it is too busy to answer.
///
/// `own` is this machine's address. The endpoint may lead back to this machine, so a host that reports `own` as its
/// store address does not count as another machine that is being bootstrapped.
pub(crate) async fn check_no_cluster_at(
    paths: &Paths,
    host: &str,
    kind: HostKind,
    own: IpAddr,
) -> Result<(), MembershipError> {
    let Ok((name, port)) = machine_client::split(host) else { return Ok(()) };
    let version = async { Some(discovery::connect(paths, host).await.ok()?.version(VersionRequest {}).await) };
    match tokio::join!(ask_store(paths, &name), ask(&name, port, version)) {
        (Reply::Answer(()), _) => Err(MembershipError::Exists(host.to_owned())),
        // No store answers yet, but a machine that reports a store address is being bootstrapped.
        (_, Reply::Answer(Ok(version))) => match version.get_ref().store_address.parse::<IpAddr>() {
            Ok(address) if address != own => Err(MembershipError::OtherFounder(address.to_string())),
            _ => Ok(()),
        },
        // The machine API has accepted the connection, but the call has failed, so the host's state is unknown.
        (_, Reply::Answer(Err(_))) => Err(MembershipError::Busy(host.to_owned())),
        (Reply::Unresponsive, _) | (_, Reply::Unresponsive) if kind == HostKind::Machine => {
            Err(MembershipError::Busy(host.to_owned()))
        }
        _ => Ok(()),
    }
}

/// Fails if a store runs on one of these hosts. Callers pass the hosts that did not answer an earlier request in time,
/// because the stores on those hosts may merely be slow, and may still form a quorum.
pub(super) async fn check_no_store(paths: &Paths, hosts: &[&str]) -> Result<(), MembershipError> {
    let checks = hosts.iter().map(|host| async move {
        match ask_store(paths, host).await {
            Reply::Absent => Ok(()),
            Reply::Answer(()) | Reply::Unresponsive => Err(MembershipError::BusyStore((*host).to_owned())),
        }
    });
    join_all(checks).await.into_iter().collect()
}

async fn ask_store(paths: &Paths, host: &str) -> Reply<()> {
    ask(host, peers::PORT, async { peers::connect(paths, host, peers::PORT).await.ok().map(drop) }).await
}

/// The outcome of a request to a server.
enum Reply<T> {
    Answer(T),
    /// Nothing accepts connections, or it is not a server of this cluster.
    Absent,
    /// Something accepts connections, but has not answered in time.
    Unresponsive,
}

/// Waits for `request`, which goes to `host` and `port` and returns `None` unless a server of this cluster is there.
async fn ask<T>(host: &str, port: u16, request: impl Future<Output = Option<T>>) -> Reply<T> {
    let deadline = async {
        if !matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await, Ok(Ok(_))) {
            return Reply::Absent;
        }
        sleep(ANSWER_TIMEOUT).await;
        Reply::Unresponsive
    };
    tokio::select! {
        // The deadline has priority, since on a busy machine the request's own timeout may have expired at the same
        // time.
        biased;
        reply = deadline => reply,
        answer = request => answer.map_or(Reply::Absent, Reply::Answer),
    }
}
