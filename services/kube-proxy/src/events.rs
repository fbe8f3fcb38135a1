//! The sources of work: the API server, the machine's addresses, and others' changes to the tables.

use std::time::Duration;

use apimachinery::meta;
use client::follow::{Delta, follow};
use client::{Client, Resource, resource};
use controller::{Informer, InformerParams};
use daemon::backoff::Backoff;
use daemon::task;
use netlink::nftables::{Connection, Family, Interference, TableMonitor};
use netlink::{AddressEntry, Handle, LinkMonitor};
use node_services::budget;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::JoinSet;

use crate::budget::Factors;
use crate::config::Config;
use crate::network::{FAMILIES, NodeState};
use crate::node::{Node, networks};
use crate::objects::{ServiceObject, SliceObject};
use crate::rules::TABLE;

const SERVICECIDRS: Resource<'static> = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);
/// The capacity of the event queue, and thus the maximum number of events that one sync coalesces.
pub const QUEUE_CAPACITY: usize = 512;
/// The minimum interval between two repairs of a table, in case another process keeps changing it.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(1);
/// The wait for the Namespaces, which upstream's role for kube-proxy may not list.
const NAMESPACES_TIMEOUT: Duration = Duration::from_secs(2);

pub enum Event {
    Factors(Factors),
    Service(Box<Delta<ServiceObject>>),
    Slice(Box<Delta<SliceObject>>),
    /// First sent once the Node has been listed.
    NodeState(NodeState),
    /// Another process may have changed the family's table.
    TableChanged(Family),
}

/// Starts the sources in `tasks`.
pub fn start(
    tasks: &mut JoinSet<()>,
    client: &Client,
    config: &Config,
    connection: &Connection,
) -> Result<Receiver<Event>, netlink::Error> {
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    tasks.spawn(task::lasting(
        "watch: services",
        follow(client.with_node_view(), resource::SERVICES, "", sender.clone(), |d| Event::Service(Box::new(d))),
    ));
    tasks.spawn(task::lasting(
        "watch: endpointslices",
        follow(client.with_node_view(), resource::ENDPOINTSLICES, "", sender.clone(), |d| Event::Slice(Box::new(d))),
    ));
    tasks.spawn(task::lasting("budgets", watch_factors(client.clone(), sender.clone())));
    for (family, _) in FAMILIES {
        let monitor = TableMonitor::new(connection, family, TABLE)?;
        tasks.spawn(task::lasting("table monitor", watch_table(monitor, family, config.sync_period, sender.clone())));
    }
    let links = if config.node_port_ranges.is_empty() { None } else { Some((LinkMonitor::new()?, Handle::new()?)) };
    tasks.spawn(task::lasting("node", watch_node_state(client.clone(), config.node_name.clone(), links, sender)));
    Ok(receiver)
}

async fn watch_factors(client: Client, sender: Sender<Event>) {
    let labeled = InformerParams { label_selector: budget::LABEL.to_owned(), ..InformerParams::default() };
    let namespaces = Informer::start(client, resource::NAMESPACES, labeled);
    let mut changes = namespaces.subscribe();
    let _ = tokio::time::timeout(NAMESPACES_TIMEOUT, namespaces.synced()).await;
    loop {
        let all = namespaces.list();
        let factors: Factors = all
            .iter()
            .map(|one| (meta::name(one).to_owned(), budget::Factor::of(meta::label(one, budget::LABEL))))
            .collect();
        if sender.send(Event::Factors(factors)).await.is_err() || changes.recv().await.is_none() {
            return;
        }
    }
}

async fn watch_table(mut monitor: TableMonitor, family: Family, sync_period: Duration, sender: Sender<Event>) {
    loop {
        if monitor.changed().await == Interference::Unknown {
            // Most likely another table has changed. Its owner must not be able to keep us rewriting ours.
            let certain = async { while monitor.changed().await == Interference::Unknown {} };
            let _ = tokio::time::timeout(sync_period, certain).await;
        }
        if sender.send(Event::TableChanged(family)).await.is_err() {
            return;
        }
        tokio::time::sleep(MIN_REPAIR_INTERVAL).await;
    }
}

async fn watch_node_state(
    client: Client,
    name: String,
    mut links: Option<(LinkMonitor, Handle)>,
    sender: Sender<Event>,
) {
    let own = InformerParams { field_selector: format!("metadata.name={name}"), ..InformerParams::default() };
    let node = Informer::start(client.clone(), resource::NODES, own);
    // Not waited for: its ranges matter only for unused addresses, and for cluster IPs with a machine's port.
    let cidrs = Informer::start(client, SERVICECIDRS, InformerParams::default());
    let mut node_changes = node.subscribe();
    let mut cidr_changes = cidrs.subscribe();
    let mut retry = Backoff::default();
    node.synced().await;
    loop {
        let addresses = match &links {
            Some((_, handle)) => handle.address_entries().await,
            None => Ok(Vec::new()),
        };
        match &addresses {
            Ok(addresses) => {
                let configured = cidrs.get("", "kubernetes").unwrap_or_default();
                let node_state = NodeState {
                    node: node.get("", &name).map(|object| Node::new(&object)).unwrap_or_default(),
                    service_cidrs: cidrs.list().iter().flat_map(|object| networks(&object["spec"]["cidrs"])).collect(),
                    configured_service_cidrs: networks(&configured["spec"]["cidrs"]).collect(),
                    local_addresses: addresses.iter().filter(|a| is_reachable(a)).map(|a| a.address.addr()).collect(),
                };
                if sender.send(Event::NodeState(node_state)).await.is_err() {
                    return;
                }
            }
            Err(error) => tracing::warn!(%error, "failed to list the addresses for node ports"),
        }
        tokio::select! {
            _ = node_changes.recv() => {}
            _ = cidr_changes.recv() => {}
            () = address_changed(links.as_mut().map(|(monitor, _)| monitor)) => {}
            () = retry.wait_after(addresses.is_ok()) => {}
        }
    }
}

/// Returns whether other machines can dial an address. The virtual IP has host scope, but is on a real link.
fn is_reachable(entry: &AddressEntry) -> bool {
    const LOOPBACK: u32 = 1;
    entry.global || (entry.address.addr().is_ipv4() && entry.interface != LOOPBACK)
}

async fn address_changed(monitor: Option<&mut LinkMonitor>) {
    match monitor {
        Some(monitor) => while monitor.changed().await.is_some() {},
        None => std::future::pending().await,
    }
}
