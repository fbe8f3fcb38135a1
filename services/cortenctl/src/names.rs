//! Host names and the virtual IP in `-n`, and the machines' own addresses behind them.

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

/// Keeps a machine that is down from delaying a command twice as long.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the other endpoints to list the machines, if the first cannot.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Replaces the host names in `-n` by addresses, at which the machines must then prove those names. A name that the
/// cluster does not know is left to DNS.
pub(crate) async fn resolve(global: &mut Global) -> anyhow::Result<()> {
    let is_name = |node: &String| !node.contains(['.', ':']);
    if !global.nodes.iter().any(is_name) || !context::exists(global) {
        return Ok(());
    }
    let listed = context::load(global)?.server_names.into_iter();
    let mut known: BTreeMap<String, String> = listed.map(|(address, name)| (name, address)).collect();
    let mut hint = String::new();
    // An unverified machine may be any that has taken over the address.
    if !global.insecure && global.nodes.iter().any(|node| is_name(node) && !known.contains_key(node)) {
        hint = match directory(global).await {
            Ok(found) => {
                known = found.into_iter().chain(known).collect();
                format!("; found {}", abridged(&known.keys().cloned().collect::<Vec<_>>(), ", "))
            }
            Err(error) => format!("; the control plane cannot be asked: {}", one_line(&error)),
        };
    }
    for node in global.nodes.iter_mut().filter(|node| is_name(node)) {
        if let Some(address) = known.get(node.as_str()) {
            let name = std::mem::replace(node, address.clone());
            if let Some((other, _)) = known.iter().find(|(other, at)| *at == address && **other != name) {
                bail!("both {other} and {name} claim the address {address}: use an address, or delete the stale Node");
            }
            global.server_names.insert(address.clone(), name);
        } else if lookup_host((node.as_str(), 0)).await.is_err() {
            bail!("no machine is known as {node}{hint}");
        }
    }
    Ok(())
}

/// Connects to an endpoint that can list the machines, or else to the first that is reachable.
pub(crate) async fn discover(
    endpoints: &[String],
    credentials: &Credentials,
) -> anyhow::Result<(String, Client, tonic::Result<Vec<ClusterMachine>>)> {
    let list = async |mut client: Client| client.machines(MachinesRequest {}).await.map(|it| it.into_inner().machines);
    let (first, client) = connect::first(endpoints, credentials).await?;
    let listed = list(client.clone()).await;
    let ask = async |endpoint: &String| {
        let client = credentials.open(endpoint).await?;
        anyhow::Ok((endpoint.clone(), client.clone(), Ok(list(client).await?)))
    };
    let others: Vec<_> = endpoints.iter().filter(|it| **it != first).map(|it| Box::pin(ask(it))).collect();
    if listed.is_err()
        && !others.is_empty()
        && let Ok(Ok((found, _))) = timeout(FAILOVER_TIMEOUT, select_ok(others)).await
    {
        return Ok(found);
    }
    Ok((first, client, listed))
}

/// Asks the control plane for the machines' addresses by host name. Without an API server it knows only its own.
pub(crate) async fn directory(global: &Global) -> anyhow::Result<BTreeMap<String, String>> {
    let context = context::load(global)?;
    let endpoints = if global.endpoints.is_empty() { &context.endpoints } else { &global.endpoints };
    let (endpoint, mut client, listed) = discover(endpoints, &connect::credentials(&context)?).await?;
    let mut found = BTreeMap::new();
    if let Ok(listed) = listed {
        found.extend(listed.into_iter().map(|machine| (machine.name, machine.address)));
    } else if let Ok(listed) = client.store_members(StoreRequest {}).await {
        for member in listed.into_inner().members {
            let url = member.peer_urls.first().and_then(|url| url.strip_prefix("https://")?.rsplit_once(':'));
            found.extend(url.map(|(host, _)| (member.name.clone(), host.trim_matches(['[', ']']).to_owned())));
        }
    }
    // A lone machine may be behind NAT, where only the endpoint reaches it.
    let name = client.version(VersionRequest {}).await?.into_inner().hostname;
    if found.len() == 1 || !found.contains_key(&name) {
        found.insert(name, own_address(&endpoint, &mut client).await);
    }
    Ok(found)
}

/// Returns the machine that `client` is connected to, if `address` is the virtual IP or a name for it.
async fn holder(address: &str, client: &mut Client) -> Option<VersionResponse> {
    let target = machine_client::split(address).ok().filter(|_| !is_forwarded(address))?;
    let version = client.version(VersionRequest {}).await.ok()?.into_inner();
    let shared: std::net::IpAddr = version.virtual_ip.parse().ok()?;
    lookup_host(target).await.ok()?.any(|found| found.ip() == shared).then_some(version)
}

/// Returns `address`, or the holder's own if it is the virtual IP.
pub(crate) async fn own_address(address: &str, client: &mut Client) -> String {
    holder(address, client).await.map_or_else(|| address.to_owned(), |holder| holder.own_address)
}

/// Refuses the virtual IP as the target of a disruptive command. Run twice, that would hit two machines.
pub(crate) async fn refuse_virtual_ip(global: &Global) -> anyhow::Result<()> {
    if global.insecure {
        return Ok(());
    }
    // The command itself reports a missing context and machines that do not answer.
    let Ok(context) = context::load(global) else { return Ok(()) };
    let credentials = connect::credentials(&context)?;
    let nodes = if global.nodes.is_empty() && global.endpoints.is_empty() { &context.nodes } else { &global.nodes };
    let check = async |node: &String| {
        let asked = timeout(HOLDER_TIMEOUT, async { holder(node, &mut credentials.open(node).await.ok()?).await });
        if let Ok(Some(VersionResponse { hostname, own_address, .. })) = asked.await {
            bail!("{node} is the virtual IP, which {hostname} ({own_address}) holds for now: name a machine with -n");
        }
        anyhow::Ok(())
    };
    connect::bounded(nodes.iter().filter(|node| !is_forwarded(node)).map(&check)).await.into_iter().collect()
}
