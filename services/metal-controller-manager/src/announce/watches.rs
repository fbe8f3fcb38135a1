//! Watches the objects that decide which addresses this machine can announce, and records them in [`Servable`].
//!
//! Every machine does this, so a watch runs only while it is needed. Nodes are watched while some Service has an
//! address that is announced at layer 2 (by ARP or NDP). EndpointSlices are watched while such a Service has
//! `externalTrafficPolicy: Local`.

use api_types::Object;
use client::Client;
use client::follow::{Delta, Identity, PartialMetadata, PartialObject, follow};
use controller::{Change, Informer};
use load_balancer_class::{EndpointSlice, Node, Service};
use serde::Deserialize;
use tokio::sync::{mpsc, watch};

use super::servable::Servable;

/// The number of decoded EndpointSlices that may wait to be recorded.
const SLICE_QUEUE_CAPACITY: usize = 16;

/// Keeps `servable` up to date until the future is dropped. Nodes and EndpointSlices are watched through the node's
/// watch proxy on every machine that runs one. Services are watched through the proxy only on workers, so the caller
/// passes a separate client for them.
pub async fn run(client: &Client, services_client: &Client, node_name: &str, servable: &watch::Sender<Servable>) {
    let client = client.with_watch_proxy().with_node_view();
    let services =
        Informer::builder(services_client).fields("spec.type=LoadBalancer").trim(Service::trim_for_announcer).start();
    let watch_services = record_changes(services, servable, |servable, change: Change<Service>| match change {
        Change::Applied { new, .. } => servable.update_service(&new),
        Change::Deleted(last) => servable.remove_service(&last),
    });
    let watch_nodes = async {
        loop {
            wait_until(servable, Servable::needs_nodes).await;
            let nodes = Informer::builder(&client).trim(Node::trim).start();
            let recording = record_changes(nodes, servable, |servable, change: Change<Node>| match change {
                Change::Applied { new, .. } => servable.update_node(&new),
                Change::Deleted(last) => servable.remove_node(&last.metadata.name),
            });
            tokio::select! {
                () = recording => {}
                () = wait_until(servable, |servable| !servable.needs_nodes()) => {}
            }
            servable.send_modify(Servable::clear_nodes);
        }
    };
    let watch_slices = async {
        loop {
            wait_until(servable, Servable::needs_slices).await;
            tokio::select! {
                () = record_slices(&client, node_name, servable) => {}
                () = wait_until(servable, |servable| !servable.needs_slices()) => {}
            }
            servable.send_modify(Servable::clear_slices);
        }
    };
    tokio::select! {
        () = watch_services => {}
        () = watch_nodes => {}
        () = watch_slices => {}
    }
}

async fn wait_until(servable: &watch::Sender<Servable>, condition: fn(&Servable) -> bool) {
    // This cannot fail, because the sender outlives the call.
    let _ = servable.subscribe().wait_for(condition).await;
}

/// Records all changes of an informer. Pending changes are recorded together, so that the controller never sees only a
/// part of the initial list. A partial list could lack a Node or Service that makes an address unservable.
async fn record_changes<T: Object>(
    informer: Informer<T>,
    servable: &watch::Sender<Servable>,
    record: fn(&mut Servable, Change<T>),
) {
    let mut changes = informer.subscribe();
    informer.synced().await;
    while let Some(first) = changes.recv().await {
        servable.send_modify(|servable| {
            record(servable, first);
            while let Ok(change) = changes.try_recv() {
                record(servable, change);
            }
        });
    }
}

/// Records the EndpointSlices without an informer, which would cache all slices of the cluster on every machine.
async fn record_slices(client: &Client, node_name: &str, servable: &watch::Sender<Servable>) {
    let (sender, mut deltas) = mpsc::channel::<Delta<FollowedSlice>>(SLICE_QUEUE_CAPACITY);
    let recording = async {
        while let Some(delta) = deltas.recv().await {
            let (id, served) = match delta {
                Delta::Applied(slice) => (PartialObject::identity(&slice), slice.0.served_on(node_name)),
                Delta::Deleted(id) => (id, None),
                Delta::Synced => continue,
            };
            servable.send_if_modified(|servable| servable.set_slice(&id.namespace, &id.name, served));
        }
    };
    // The empty selector selects all slices.
    tokio::join!(follow(client.clone(), EndpointSlice::RESOURCE, "", sender, |delta| delta), recording);
}

/// An EndpointSlice with the traits that [`follow`] needs.
#[derive(Deserialize)]
#[serde(transparent)]
struct FollowedSlice(EndpointSlice);

impl PartialObject for FollowedSlice {
    fn metadata(&self) -> &impl PartialMetadata {
        self
    }
}

impl PartialMetadata for FollowedSlice {
    fn identity(&self) -> Identity {
        let metadata = &self.0.metadata;
        Identity {
            namespace: metadata.namespace.as_str().into(),
            name: metadata.name.as_str().into(),
            uid: metadata.uid.as_str().into(),
            resource_version: metadata.resource_version.as_str().into(),
        }
    }

    fn resource_version(&self) -> &str {
        &self.0.metadata.resource_version
    }
}
