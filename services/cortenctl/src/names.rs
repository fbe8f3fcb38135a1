//! Translates what the user passes in `-n` (`--nodes`) into the addresses of single machines.
//!
//! A host name is looked up in the *context* (the user's saved settings for a cluster), and then in the cluster's list
//! of machines. The virtual IP, which the control planes share, is replaced by the individual address of the machine
//! that currently holds it.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use futures_util::future::select_ok;
use machine_api::v1::{ClusterMachine, MachinesRequest, StoreRequest, VersionRequest, VersionResponse};
use tokio::net::lookup_host;
use tokio::time::timeout;

use crate::connect::{self, Client, Credentials, is_forwarded};
use crate::output::{abridged, one_line};
use crate::{Global, context};

/// The timeout for checking whether an address is the virtual IP. It is short, because a machine that is down delays
/// first this check and then the command itself.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the other endpoints to list the machines, if the first cannot.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Replaces the host names in `-n` by addresses. Each name is recorded in `server_names`, so that the machine's
/// certificate is checked against it. A name that the cluster does not know is left to DNS.
pub(crate) async fn resolve(global: &mut Global) -> anyhow::Result<()> {
    // A dot or a colon indicates an IP address, a DNS domain or a port, none of which is looked up here.
    let is_name = |node: &String| !node.contains(['.', ':']);
    if !global.nodes.iter().any(is_name) || !context::exists(global) {
        return Ok(());
    }
    let listed = context::load(global)?.server_names.into_iter();
    let mut known: BTreeMap<String, String> = listed.map(|(address, name)| (name, address)).collect();
    // `hint` is appended to the error for an unknown name.
    let mut hint = String::new();
    // Ask the cluster about names that the context lacks. This is skipped with --insecure, because without a
    // certificate check, another machine could have taken over the listed address unnoticed.
    if !global.insecure && global.nodes.iter().any(|node| is_name(node) && !known.contains_key(node)) {
        hint = match addresses_by_name(global).await {
            Ok(found) => {
                // The names in the context come last, so they take precedence.
                known = found.into_iter().chain(known).collect();
                format!("; found {}", abridged(&known.keys().cloned().collect::<Vec<_>>(), ", "))
            }
            Err(error) => format!("; the control plane cannot be asked: {}", one_line(&error)),
        };
    }
    for node in global.nodes.iter_mut().filter(|node| is_name(node)) {
        if let Some(address) = known.get(node.as_str()) {
            let name = std::mem::replace(node, address.clone());
            let duplicate = known.iter().find(|(other, other_address)| *other_address == address && **other != name);
            if let Some((other, _)) = duplicate {
                bail!("both {other} and {name} claim the address {address}: use an address, or delete the stale Node");
            }
            global.server_names.insert(address.clone(), name);
        } else if lookup_host((node.as_str(), 0)).await.is_err() {
            bail!("no machine is known as {node}{hint}");
        }
    }
    Ok(())
}

/// A connection to a control plane, and its list of the cluster's machines.
pub(crate) struct Discovery {
    pub(crate) endpoint: String,
    pub(crate) client: Client,
    /// An error if the control plane cannot reach its API server.
    pub(crate) machines: tonic::Result<Vec<ClusterMachine>>,
}

/// Connects to an endpoint that can list the machines, or else to the first that is reachable.
pub(crate) async fn discover(endpoints: &[String], credentials: &Credentials) -> anyhow::Result<Discovery> {
    let list = async |mut client: Client| {
        client.machines(MachinesRequest {}).await.map(|response| response.into_inner().machines)
    };
    let (first, client) = connect::first_reachable(endpoints, credentials).await?;
    let machines = list(client.clone()).await;
    let ask = async |endpoint: &String| {
        let client = credentials.open(endpoint).await?;
        let machines = list(client.clone()).await?;
        anyhow::Ok(Discovery { endpoint: endpoint.clone(), client, machines: Ok(machines) })
    };
    let others: Vec<_> = endpoints.iter().filter(|other| **other != first).map(|other| Box::pin(ask(other))).collect();
    if machines.is_err()
        && !others.is_empty()
        && let Ok(Ok((found, _))) = timeout(FAILOVER_TIMEOUT, select_ok(others)).await
    {
        return Ok(found);
    }
    Ok(Discovery { endpoint: first, client, machines })
}

/// Asks a control plane for a map from each machine's host name to its address. While the API server is down, the map
/// is built from the member list of the store (Corten's etcd), and so contains only the control planes.
pub(crate) async fn addresses_by_name(global: &Global) -> anyhow::Result<BTreeMap<String, String>> {
    let context = context::load(global)?;
    let endpoints = if global.endpoints.is_empty() { &context.endpoints } else { &global.endpoints };
    let Discovery { endpoint, mut client, machines } = discover(endpoints, &connect::credentials(&context)?).await?;
    let mut found = BTreeMap::new();
    if let Ok(listed) = machines {
        found.extend(listed.into_iter().map(|machine| (machine.name, machine.address)));
    } else if let Ok(listed) = client.store_members(StoreRequest {}).await {
        for member in listed.into_inner().members {
            if let Some(url) = member.peer_urls.first()
                && let Some(host_and_port) = url.strip_prefix("https://")
                && let Some((host, _)) = host_and_port.rsplit_once(':')
            {
                found.insert(member.name.clone(), host.trim_matches(['[', ']']).to_owned());
            }
        }
    }
    // The machine that has answered is known to be reachable at `endpoint`. Use that address if the machine is not
    // listed. Also use it in a cluster of one machine, which may be behind NAT where its listed address is unreachable.
    let name = client.version(VersionRequest {}).await?.into_inner().hostname;
    if found.len() == 1 || !found.contains_key(&name) {
        found.insert(name, own_address(&endpoint, &mut client).await);
    }
    Ok(found)
}

/// If `address` is the virtual IP or resolves to it, returns the version response of the machine that holds the IP.
/// `client` must be connected to `address`.
async fn virtual_ip_holder(address: &str, client: &mut Client) -> Option<VersionResponse> {
    // An address with a non-default port is a tunnel or a port forward, and is not treated as the virtual IP.
    if is_forwarded(address) {
        return None;
    }
    let target = machine_client::split(address).ok()?;
    let version = client.version(VersionRequest {}).await.ok()?.into_inner();
    let virtual_ip: std::net::IpAddr = version.virtual_ip.parse().ok()?;
    let mut resolved = lookup_host(target).await.ok()?;
    if resolved.any(|found| found.ip() == virtual_ip) { Some(version) } else { None }
}

/// Returns `address`, unless it is the virtual IP. In that case, returns the individual address of the IP's holder.
pub(crate) async fn own_address(address: &str, client: &mut Client) -> String {
    virtual_ip_holder(address, client).await.map_or_else(|| address.to_owned(), |holder| holder.own_address)
}

/// Rejects the virtual IP as the target of a disruptive command. The IP moves when its holder reboots, so repeating the
/// command would hit a second machine.
pub(crate) async fn refuse_virtual_ip(global: &Global) -> anyhow::Result<()> {
    if global.insecure {
        return Ok(());
    }
    // A missing context and unreachable machines are ignored here, because the command itself will report them.
    let Ok(context) = context::load(global) else { return Ok(()) };
    let credentials = connect::credentials(&context)?;
    let nodes = if global.nodes.is_empty() && global.endpoints.is_empty() { &context.nodes } else { &global.nodes };
    let check = async |node: &String| {
        let find_holder = async {
            let mut client = credentials.open(node).await.ok()?;
            virtual_ip_holder(node, &mut client).await
        };
        if let Ok(Some(VersionResponse { hostname, own_address, .. })) = timeout(HOLDER_TIMEOUT, find_holder).await {
            bail!("{node} is the virtual IP, which {hostname} ({own_address}) holds for now: name a machine with -n");
        }
        anyhow::Ok(())
    };
    connect::bounded(nodes.iter().filter(|node| !is_forwarded(node)).map(&check)).await.into_iter().collect()
}
