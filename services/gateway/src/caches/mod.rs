//! The informers behind [`Cluster`], the gateway's view of Kubernetes objects. The kinds of Gateway API are watched
//! while their CRDs are established. Each Secret or ConfigMap (a *referent*) is watched by name while an Ingress or a
//! Gateway refers to it.

mod referents;
mod trim;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{meta, tree};
use client::{Client, Resource, resource};
use controller::{Change, Informer, InformerParams};
use daemon::task;
use gateway_class::Referent;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use self::referents::Referents;
use crate::cluster::{Cluster, GROUP, Key, Reference, SERVICE_NAME, key};
use crate::model::Certificate;

// The last argument of `Resource::new` tells whether the resource is namespaced.
pub const INGRESSES: Resource = Resource::new("networking.k8s.io", "v1", "ingresses", "Ingress", true);
pub const INGRESS_CLASSES: Resource = Resource::new("networking.k8s.io", "v1", "ingressclasses", "IngressClass", false);
const DEFINITIONS: Resource =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);
pub const GATEWAY_CLASSES: Resource = Resource::new(GROUP, "v1", "gatewayclasses", "GatewayClass", false);
pub const GATEWAYS: Resource = Resource::new(GROUP, "v1", "gateways", "Gateway", true);
const GATEWAY_API: [Resource; 6] = [
    GATEWAY_CLASSES,
    GATEWAYS,
    Resource::new(GROUP, "v1", "httproutes", "HTTPRoute", true),
    Resource::new(GROUP, "v1", "grpcroutes", "GRPCRoute", true),
    Resource::new(GROUP, "v1", "tlsroutes", "TLSRoute", true),
    Resource::new(GROUP, "v1", "referencegrants", "ReferenceGrant", true),
];
/// The versions of Gateway API that the gateway can read, the preferred one first.
const VERSIONS: [&str; 4] = ["v1", "v1beta1", "v1alpha3", "v1alpha2"];
/// How long to wait for a new informer's initial list. Other changes are not processed during that time.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the resource of an Ingress or of an object of Gateway API.
pub fn resource_of(object: &Value) -> Option<Resource<'_>> {
    let known = GATEWAY_API.into_iter().chain([INGRESSES]).find(|resource| resource.kind == meta::kind(object))?;
    Some(Resource { version: meta::group_version(meta::api_version(object)).1, ..known })
}

/// A change that may require a new routing table.
enum Event {
    /// A Service or one of its EndpointSlices has changed.
    Service(Key),
    Other,
}

/// An informer, its API version, and the task that turns its changes into [`Event`]s.
struct Watched {
    informer: Informer,
    version: &'static str,
    _events: AbortOnDropHandle<()>,
}

pub struct Caches {
    client: Client,
    kinds: BTreeMap<&'static str, Watched>,
    /// A watch of the CRD of each kind in [`GATEWAY_API`]. Other CRDs can be large, so they are not fetched.
    definitions: Vec<Watched>,
    referents: Referents,
    sender: mpsc::UnboundedSender<Event>,
    events: mpsc::UnboundedReceiver<Event>,
}

impl Caches {
    /// Starts the informers and waits for their lists.
    pub async fn start(client: Client, kubeconfig: PathBuf) -> Caches {
        let (sender, events) = mpsc::unbounded_channel();
        let referents = Referents::new(kubeconfig);
        let mut caches = Caches { client, kinds: BTreeMap::new(), definitions: Vec::new(), referents, sender, events };
        // The node's watch proxy shares a watch only among services that request it in exactly the same form. The "node
        // view" is the form with only the fields that are needed to route traffic.
        let shared = caches.client.with_watch_proxy();
        for (client, resource) in [
            (shared.with_node_view(), resource::SERVICES),
            (shared.with_node_view(), resource::ENDPOINTSLICES),
            (shared, resource::NAMESPACES),
            (caches.client.clone(), INGRESSES),
        ] {
            let watched = caches.watch(&client, resource, trim::params(resource));
            caches.kinds.insert(resource.kind, watched);
        }
        for resource in GATEWAY_API {
            let field_selector = format!("metadata.name={}.{GROUP}", resource.plural);
            let params = InformerParams { field_selector, trim: Some(drop_schemas), ..InformerParams::default() };
            caches.definitions.push(caches.watch(&caches.client, DEFINITIONS, params));
        }
        for watched in caches.kinds.values().chain(&caches.definitions) {
            watched.informer.synced().await;
        }
        // During an upgrade, an older API server may still forbid listing IngressClasses, so wait only briefly.
        let classes = caches.watch(&caches.client, INGRESS_CLASSES, InformerParams::default());
        wait_for_lists(std::slice::from_ref(&classes.informer), Instant::now() + LIST_TIMEOUT).await;
        caches.kinds.insert(INGRESS_CLASSES.kind, classes);
        caches.follow_definitions().await;
        caches
    }

    fn watch(&self, client: &Client, resource: Resource<'static>, params: InformerParams) -> Watched {
        let informer = Informer::start(client.clone(), resource, params);
        let listing = informer.clone();
        let mut changes = informer.subscribe();
        let sender = self.sender.clone();
        let events = tokio::spawn(task::lasting("cache events", async move {
            listing.synced().await;
            // Replace the events of the initial list with a single event.
            while changes.try_recv().is_ok() {}
            let _ = sender.send(Event::Other);
            while let Some(change) = changes.recv().await {
                // An EndpointSlice may have belonged to another Service before the change.
                if let Change::Applied { old: Some(old), .. } = &change {
                    let _ = sender.send(event(old));
                }
                let _ = sender.send(event(change.object()));
            }
        }));
        Watched { informer, version: resource.version, _events: AbortOnDropHandle::new(events) }
    }

    /// Waits for a change. Changes of a Service or its EndpointSlices count only if the Service is in `services`.
    pub async fn changed(&mut self, services: &BTreeSet<Key>) {
        loop {
            match self.events.recv().await {
                Some(Event::Service(key)) if !services.contains(&key) => {}
                _ => break,
            }
        }
        // The caller reads all caches anew, which covers the queued events too.
        while self.events.try_recv().is_ok() {}
        self.follow_definitions().await;
    }

    /// Starts, stops or replaces the informers of Gateway API to match the versions that the CRDs serve.
    async fn follow_definitions(&mut self) {
        let mut started = Vec::new();
        for (resource, definition) in GATEWAY_API.into_iter().zip(&self.definitions) {
            let version = definition.informer.iter().next().and_then(|definition| served_version(&definition));
            if version != self.kinds.get(resource.kind).map(|watched| watched.version) {
                self.kinds.remove(resource.kind);
                if let Some(version) = version {
                    let params = trim::params(resource);
                    let watched = self.watch(&self.client, Resource { version, ..resource }, params);
                    started.push(watched.informer.clone());
                    self.kinds.insert(resource.kind, watched);
                }
            }
        }
        wait_for_lists(&started, Instant::now() + LIST_TIMEOUT).await;
    }

    /// True if the objects of all installed kinds have been listed.
    pub fn is_complete(&self) -> bool {
        self.kinds.values().all(|watched| watched.informer.is_synced())
    }

    /// Returns the version in which GatewayClasses are served, if they are.
    pub fn class_version(&self) -> Option<&'static str> {
        self.kinds.get(GATEWAY_CLASSES.kind).map(|watched| watched.version)
    }
}

impl Cluster for Caches {
    fn iter(&self, kind: &str, namespace: Option<&str>) -> Box<dyn Iterator<Item = Arc<Value>>> {
        match (self.kinds.get(kind), namespace) {
            (None, _) => Box::new(std::iter::empty()),
            (Some(watched), None) => Box::new(watched.informer.iter()),
            (Some(watched), Some(namespace)) => Box::new(watched.informer.iter_namespace(namespace)),
        }
    }

    fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.kinds.get(kind)?.informer.get(namespace, name)
    }

    fn referent(&self, reference: &Reference) -> Option<Arc<Value>> {
        self.referents.watched.get(reference)?.object()
    }

    fn is_over_budget(&self, reference: &Reference) -> bool {
        self.referents.over_budget.contains(reference)
    }

    fn certificate(&self, key: &Key) -> Option<Arc<Certificate>> {
        self.referents.watched.get(&(Referent::TlsSecret, key.clone()))?.certificate()
    }
}

async fn wait_for_lists(informers: &[Informer], deadline: Instant) {
    for informer in informers {
        let _ = timeout_at(deadline, informer.synced()).await;
    }
}

fn event(object: &Value) -> Event {
    match meta::kind(object) {
        "Service" => Event::Service(key(object)),
        "EndpointSlice" => {
            let service = meta::label(object, SERVICE_NAME).unwrap_or_default();
            Event::Service((meta::namespace(object).to_owned(), service.to_owned()))
        }
        _ => Event::Other,
    }
}

/// Removes the large parts of a CRD, to save memory.
fn drop_schemas(definition: &mut Value) {
    definition["metadata"]["annotations"].take();
    for version in definition["spec"]["versions"].as_array_mut().into_iter().flatten() {
        version["schema"].take();
    }
}

fn served_version(definition: &Value) -> Option<&'static str> {
    if !meta::is_condition_true(definition, "Established") {
        return None;
    }
    let versions = tree::items(definition, &["spec", "versions"]);
    let is_served = |name: &&str| versions.iter().any(|version| version["name"] == *name && version["served"] == true);
    VERSIONS.into_iter().find(is_served)
}
