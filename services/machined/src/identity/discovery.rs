//! Finds the control-plane machines, even if the cluster's endpoint points to a machine that is down, or to this
//! machine.
//!
//! There are three sources: the API servers that this machine has seen before, the API servers that the endpoint lists,
//! and a broadcast on the local network segment. All give only hints: whoever uses an address verifies its certificate.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use client::resource::ENDPOINTSLICES;
use client::{Client, ListParams, WatchParams};
use daemon::backoff::Backoff;
use daemon::fs::WriteOptions;
use machine_config::Config;
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tokio::net::UdpSocket;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_stream::StreamExt as _;

use crate::host::blocking::STATE_WRITES;
use crate::host::files;
use crate::identity::credentials::{MACHINE_CA, MACHINE_CRT, MACHINE_KEY, Node};
use crate::machine::{Machine, Paths};

/// A subject alternative name that the serving certificates of all control-plane machines have, and that no worker's
/// certificate has. A client that verifies this name therefore knows that it talks to the control plane.
pub(crate) const CONTROL_PLANE_NAME: &str = "127.0.0.1";
/// A kubeconfig that every node has, and that may read EndpointSlices.
pub(crate) const KUBECONFIG: &str = "/etc/kubernetes/kube-proxy.conf";
/// Time to collect the answers to a broadcast.
pub(crate) const BROADCAST_WINDOW: Duration = Duration::from_millis(300);

pub(crate) const PORT: u16 = 7446;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
pub(crate) const REMEMBERED: &str = "/var/lib/corten/control-planes";
/// The limit on the length of every list of control-plane machines. No cluster has more.
const MAX_CONTROL_PLANES: usize = 9;
/// The number of senders of broadcasts that a machine remembers, such as workers that wait to join.
const MAX_CLIENTS: usize = 64;
const SLICE_SELECTOR: &str = "metadata.name=kubernetes";

/// Lists the API servers that the machine has seen. Servers that have disappeared stay in the list, because the last
/// ones to run before an outage need not be the first to return.
pub(crate) fn remembered(machine: &Machine) -> Vec<IpAddr> {
    machine.membership.known_api_servers.borrow().clone()
}

/// Loads the list of [`remembered`] during the boot. This does blocking I/O.
pub(crate) fn load(machine: &Machine) {
    machine.membership.known_api_servers.send_replace(read_stored(&machine.paths));
}

fn read_stored(paths: &Paths) -> Vec<IpAddr> {
    // A missing file means that the machine has not seen any API server yet.
    let text = std::fs::read_to_string(paths.at(REMEMBERED)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

/// Adds `current` to the list of [`remembered`]. machined's API proxy is notified first, so that it does not have to
/// wait until the list is stored on the disk.
pub(crate) async fn remember(machine: &Machine, current: &[IpAddr]) {
    machine.membership.known_api_servers.send_modify(|known| {
        if let Some(all) = merged(known, current, MAX_CONTROL_PLANES) {
            *known = all;
        }
    });
    machine.membership.api_servers.send_replace(());
    let all = remembered(machine);
    STATE_WRITES.run_with(&machine.paths, move |paths| store(paths, &all)).await;
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn store(paths: &Paths, all: &[IpAddr]) {
    if read_stored(paths) == all {
        return;
    }
    let text: String = all.iter().map(|ip| format!("{ip}\n")).collect();
    if let Err(error) = files::replace(&paths.at(REMEMBERED), text.as_bytes(), WriteOptions::PUBLIC.durable()) {
        tracing::warn!("failed to store the addresses of the control plane: {error}");
    }
}

/// Returns `current` followed by the remaining old addresses, cut to `limit`. Returns `None` if `current` has no new
/// address.
fn merged(old: &[IpAddr], current: &[IpAddr], limit: usize) -> Option<Vec<IpAddr>> {
    if current.iter().all(|ip| old.contains(ip)) {
        return None;
    }
    let gone = old.iter().filter(|ip| !current.contains(ip));
    Some(current.iter().chain(gone).copied().take(limit).collect())
}

/// Remembers the endpoints of the Service `kubernetes` as they change. This uses a plain watch, because an informer
/// would fill the console with warnings while the API server starts.
pub(crate) async fn follow(machine: &Machine) -> ! {
    let mut backoff = Backoff::default();
    loop {
        let watch = async {
            let client = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG))?.with_watch_proxy();
            let params = WatchParams { field_selector: SLICE_SELECTOR.to_owned(), ..WatchParams::default() };
            let mut events = client.watch(ENDPOINTSLICES, Some("default"), &params).await?;
            while let Some(event) = events.next().await {
                let current = addresses(&event?.object);
                remember(machine, &current).await;
                backoff.reset();
            }
            Ok::<(), client::Error>(())
        };
        if let Err(error) = watch.await {
            tracing::debug!("watching the API servers: {error}");
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn addresses(slice: &Value) -> Vec<IpAddr> {
    let endpoints = slice["endpoints"].as_array().into_iter().flatten();
    endpoints.filter_map(|endpoint| endpoint["addresses"][0].as_str()?.parse().ok()).take(MAX_CONTROL_PLANES).collect()
}

/// Asks the endpoint for the API servers. Returns `None` unless it answers in time, with a certificate of this cluster.
pub(crate) async fn through_endpoint(paths: &Paths, config: &Config, limit: Duration) -> Option<Vec<IpAddr>> {
    let list = async {
        let client = Client::for_server(&paths.at(KUBECONFIG), &config.cluster.endpoint.to_string())?;
        let params = ListParams { field_selector: SLICE_SELECTOR.to_owned(), ..ListParams::default() };
        client.list(ENDPOINTSLICES, Some("default"), &params).await
    };
    match timeout(limit, list).await.ok()? {
        Ok(slices) => Some(slices.items.iter().flat_map(addresses).collect()),
        // An error status still proves that an API server of this cluster has answered.
        Err(error) => error.status().map(|_| Vec::new()),
    }
}

/// Connects to the machine API of `host`, which must prove to be a control plane of this cluster.
///
/// # Errors
/// This machine has no certificate yet, or the host is unreachable or fails verification.
pub(crate) async fn connect(paths: &Paths, host: &str) -> Result<machine_client::Client, daemon::Failure> {
    connect_as(paths, host, CONTROL_PLANE_NAME).await
}

/// Like [`connect`], for any machine of this cluster whose certificate has `name`.
pub(crate) async fn connect_as(
    paths: &Paths,
    host: &str,
    name: &str,
) -> Result<machine_client::Client, daemon::Failure> {
    let [ca, cert, key] = [MACHINE_CA, MACHINE_CRT, MACHINE_KEY].map(|path| paths.at(path));
    let tls = daemon::tls::client_config(&ca, Some((&cert, &key)))?;
    Ok(machine_client::open_as(host, Some(name), (*tls).clone()).await?)
}

/// Returns the datagram that asks for the members of a cluster. It is longer than any answer, so it cannot be used to
/// amplify traffic.
fn query(config: &Config) -> Vec<u8> {
    let cluster = format!("{} {}", config.cluster.name, config.cluster.endpoint);
    format!("corten {}", hex::encode(Sha256::digest(cluster))).into_bytes()
}

/// Returns the destination that reaches all machines on the link with the address `own`.
async fn broadcast_address(own: IpAddr) -> std::io::Result<SocketAddr> {
    if own.is_ipv4() {
        // The source address selects the link, so this needs no route.
        return Ok((Ipv4Addr::BROADCAST, PORT).into());
    }
    let entries = async { netlink::Handle::new()?.address_entries().await };
    let entries = entries.await.map_err(std::io::Error::other)?;
    let entry = entries.iter().find(|entry| entry.address.addr() == own).ok_or(std::io::ErrorKind::AddrNotAvailable)?;
    Ok(SocketAddrV6::new(ALL_NODES, PORT, 0, entry.interface).into())
}

/// Broadcasts a query for the other control-plane machines on the local network segment, and collects the answers for
/// the duration of `window`. The query uses the IP family of the node IP.
pub(crate) async fn broadcast(config: &Config, node: &Node, window: Duration) -> Vec<IpAddr> {
    let deadline = Instant::now() + window;
    let mut found = Vec::new();
    let collect_answers = async {
        let socket = UdpSocket::bind((node.ip, 0)).await?;
        socket.set_broadcast(true)?;
        socket.send_to(&query(config), broadcast_address(node.ip).await?).await?;
        let mut answer = [0; 64];
        while let Ok(received) = timeout_at(deadline, socket.recv(&mut answer)).await {
            let length = received?;
            let Ok(ip) = String::from_utf8_lossy(&answer[..length]).parse::<IpAddr>() else { continue };
            if ip != node.ip && !found.contains(&ip) && found.len() < MAX_CONTROL_PLANES {
                found.push(ip);
            }
        }
        Ok::<(), std::io::Error>(())
    };
    if let Err(error) = collect_answers.await {
        tracing::debug!("the broadcast to find the control plane has failed: {error}");
    }
    found
}

/// Listens for broadcasts that ask for the cluster of `config`, and records their senders. Each broadcast is answered
/// with the result of `own_address`, or left unanswered if that is `None`. Returns only if the socket fails.
pub(crate) async fn answer<F: Future<Output = Option<IpAddr>>>(
    machine: &Machine,
    config: impl Fn() -> std::sync::Arc<Config>,
    own_address: impl Fn() -> F,
) -> std::io::Result<!> {
    // A socket on `::` also receives IPv4, which a sender uses if it has no IPv6 address.
    let has_ipv6 = config().cluster.pod_subnets.iter().any(|net| net.addr().is_ipv6());
    let any: IpAddr = if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, PORT)).await?;
    let mut datagram = [0; 128];
    loop {
        let (length, peer) = socket.recv_from(&mut datagram).await?;
        if query(&config()) != datagram[..length] {
            continue;
        }
        let discovery_clients = &machine.membership.discovery_clients;
        discovery_clients.send_if_modified(|old| {
            let Some(all) = merged(old, &[peer.ip().to_canonical()], MAX_CLIENTS) else { return false };
            *old = all;
            true
        });
        if let Some(address) = own_address().await {
            // A peer that gets no answer asks again.
            let _ = socket.send_to(address.to_string().as_bytes(), peer).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn servers_are_remembered_after_they_are_gone() {
        let ips = |last: &[u8]| last.iter().map(|n| IpAddr::from([10, 0, 0, *n])).collect::<Vec<_>>();
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine::new(dir.path().to_owned());
        // Each step has the current servers and the expected list, by their last octets. The list is limited to 9
        // entries.
        let steps: [(&[u8], &[u8]); 4] = [
            (&[1, 2], &[1, 2]),
            // The list is reordered only when a new server appears.
            (&[2], &[1, 2]),
            (&[2, 3], &[2, 3, 1]),
            (&[4, 5, 6, 7, 8, 9, 10], &[4, 5, 6, 7, 8, 9, 10, 2, 3]),
        ];
        for (current, expected) in steps {
            remember(&machine, &ips(current)).await;
            assert_eq!(remembered(&machine), ips(expected));
            let restarted = Machine::new(dir.path().to_owned());
            load(&restarted);
            assert_eq!(remembered(&restarted), ips(expected));
        }
    }
}
