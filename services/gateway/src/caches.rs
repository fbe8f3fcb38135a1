//! The informers behind [`Cluster`]. The kinds of Gateway API are watched while their definitions are established, and
//! each Secret or ConfigMap by name while something refers to it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use apimachinery::{meta, tree};
use client::{Change, Client, Informer, InformerParams, Resource, resource};
use gateway_class::Referent;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use crate::cluster::{Cluster, GROUP, Key, Reference, SERVICE_NAME, key};
use crate::model::Certificate;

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
/// The versions that we can read, the preferred one first.
const VERSIONS: [&str; 4] = ["v1", "v1beta1", "v1alpha3", "v1alpha2"];
/// The time for which other changes wait for a new informer's list.
const LIST_PATIENCE: Duration = Duration::from_secs(3);
/// The Secrets that are watched on one connection, which the API server limits to 1000 requests, and on all.
const SECRETS: (usize, usize) = (500, 10_000);
/// The Secrets that are watched in one namespace, so that one tenant cannot take the place of all others.
const SECRETS_PER_NAMESPACE: usize = 2000;

/// Returns the resource of an Ingress or of an object of Gateway API.
pub fn resource_of(object: &Value) -> Option<Resource<'_>> {
    let known = GATEWAY_API.into_iter().chain([INGRESSES]).find(|resource| resource.kind == meta::kind(object))?;
    Some(Resource { version: meta::group_version(meta::api_version(object)).1, ..known })
}

/// A reason to compile again.
enum Event {
    /// A Service or one of its EndpointSlices has changed.
    Service(Key),
    Other,
}

struct Watched {
    informer: Informer,
    version: &'static str,
    _events: AbortOnDropHandle<()>,
}

struct WatchedReferent {
    watched: Watched,
    /// Counts as a user of its connection.
    _client: Arc<Client>,
    /// The last version that was parsed, and its content.
    parsed: Mutex<(String, Option<Arc<Certificate>>)>,
}

pub struct Caches {
    client: Client,
    kubeconfig: PathBuf,
    secret_clients: Vec<Arc<Client>>,
    kinds: BTreeMap<&'static str, Watched>,
    /// The definition of each kind of [`GATEWAY_API`]. Those of other projects are large, and are not fetched.
    definitions: Vec<Watched>,
    referents: BTreeMap<Reference, WatchedReferent>,
    sender: mpsc::UnboundedSender<Event>,
    events: mpsc::UnboundedReceiver<Event>,
}

impl Caches {
    /// Starts the informers and waits for their lists.
    pub async fn start(client: Client, kubeconfig: PathBuf) -> Caches {
        let (sender, events) = mpsc::unbounded_channel();
        let (secret_clients, kinds, definitions, referents) = Default::default();
        let mut caches = Caches { client, kubeconfig, secret_clients, kinds, definitions, referents, sender, events };
        for resource in [resource::NAMESPACES, resource::SERVICES, resource::ENDPOINTSLICES, INGRESSES] {
            let watched =
                caches.watch(&caches.client, resource, InformerParams { compact: true, ..InformerParams::default() });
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
        // During an upgrade, an older API server may still forbid this list.
        let classes = caches.watch(&caches.client, INGRESS_CLASSES, InformerParams::default());
        wait_for_lists(std::slice::from_ref(&classes.informer)).await;
        caches.kinds.insert(INGRESS_CLASSES.kind, classes);
        caches.follow_definitions().await;
        caches
    }

    fn watch(&self, client: &Client, resource: Resource<'static>, params: InformerParams) -> Watched {
        let informer = Informer::start(client.clone(), resource, params);
        let (listing, mut changes, sender) = (informer.clone(), informer.subscribe(), self.sender.clone());
        let events = tokio::spawn(async move {
            listing.synced().await;
            while changes.try_recv().is_ok() {}
            let _ = sender.send(Event::Other);
            while let Some(change) = changes.recv().await {
                if let Change::Applied { old: Some(old), .. } = &change {
                    let _ = sender.send(event(old));
                }
                let _ = sender.send(event(change.object()));
            }
        });
        Watched { informer, version: resource.version, _events: AbortOnDropHandle::new(events) }
    }

    /// Waits for a change. Of Services and their endpoints, only those in `services` count.
    pub async fn changed(&mut self, services: &BTreeSet<Key>) {
        while let Some(Event::Service(key)) = self.events.recv().await
            && !services.contains(&key)
        {}
        while self.events.try_recv().is_ok() {}
        self.follow_definitions().await;
    }

    async fn follow_definitions(&mut self) {
        let mut started = Vec::new();
        for (resource, definition) in GATEWAY_API.into_iter().zip(&self.definitions) {
            let version = definition.informer.iter().next().and_then(|definition| served_version(&definition));
            if version != self.kinds.get(resource.kind).map(|watched| watched.version) {
                self.kinds.remove(resource.kind);
                if let Some(version) = version {
                    let params = InformerParams { compact: true, ..InformerParams::default() };
                    let watched = self.watch(&self.client, Resource { version, ..resource }, params);
                    started.push(watched.informer.clone());
                    self.kinds.insert(resource.kind, watched);
                }
            }
        }
        wait_for_lists(&started).await;
    }

    /// Watches exactly these objects. Returns true if some of them are new.
    pub async fn watch_referents(&mut self, wanted: &BTreeSet<Reference>) -> bool {
        self.referents.retain(|key, _| wanted.contains(key));
        let mut started = Vec::new();
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for (_, (namespace, _)) in self.referents.keys() {
            *counts.entry(namespace.clone()).or_default() += 1;
        }
        for reference @ (referent, key) in wanted {
            let count = counts.entry(key.0.clone()).or_default();
            // An Ingress can name anything, including text that would change the selector's meaning.
            let is_name = key.1.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
            if is_name
                && !key.1.is_empty()
                && *count < SECRETS_PER_NAMESPACE
                && !self.referents.contains_key(reference)
                && let Some(client) = self.secret_client()
            {
                // The API server demands the type, so that a reference cannot expose a Secret of another sort.
                let (resource, field_selector) = match referent.secret_type() {
                    Some(kind) => (resource::SECRETS, format!("metadata.name={},type={kind}", key.1)),
                    None => (resource::CONFIGMAPS, format!("metadata.name={}", key.1)),
                };
                let params = InformerParams { namespace: Some(key.0.clone()), field_selector, ..Default::default() };
                let watched = self.watch(&client, resource, params);
                started.push(watched.informer.clone());
                self.referents
                    .insert(reference.clone(), WatchedReferent { watched, _client: client, parsed: Mutex::default() });
                *count += 1;
            }
        }
        wait_for_lists(&started).await;
        !started.is_empty()
    }

    /// Finds a connection with room for another watch.
    fn secret_client(&mut self) -> Option<Arc<Client>> {
        let has_room = |client: &Arc<Client>| Arc::strong_count(client) <= SECRETS.0;
        if !self.secret_clients.iter().any(has_room) && self.referents.len() < SECRETS.1 {
            let client = Client::from_kubeconfig(&self.kubeconfig);
            self.secret_clients.push(Arc::new(client.inspect_err(|error| warn!(%error, "cannot watch Secrets")).ok()?));
        }
        self.secret_clients.iter().find(|client| has_room(client)).cloned()
    }

    /// Tells whether the objects of all installed kinds have been listed.
    pub fn is_complete(&self) -> bool {
        self.kinds.values().all(|watched| watched.informer.is_synced())
    }

    /// Returns the version in which GatewayClasses are served, if they are.
    pub fn class_version(&self) -> Option<&'static str> {
        self.kinds.get(GATEWAY_CLASSES.kind).map(|watched| watched.version)
    }
}

impl Cluster for Caches {
    fn list(&self, kind: &str, namespace: Option<&str>) -> Vec<Arc<Value>> {
        let Some(Watched { informer, .. }) = self.kinds.get(kind) else { return Vec::new() };
        namespace.map_or_else(|| informer.list(), |namespace| informer.list_namespace(namespace))
    }

    fn get(&self, kind: &str, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.kinds.get(kind)?.informer.get(namespace, name)
    }

    fn referent(&self, reference @ (_, (namespace, name)): &Reference) -> Option<Arc<Value>> {
        self.referents.get(reference)?.watched.informer.get(namespace, name)
    }

    fn certificate(&self, key: &Key) -> Option<Arc<Certificate>> {
        let WatchedReferent { watched, parsed, .. } = self.referents.get(&(Referent::TlsSecret, key.clone()))?;
        let secret = watched.informer.get(&key.0, &key.1)?;
        let mut parsed = parsed.lock().unwrap_or_else(PoisonError::into_inner);
        if parsed.0 != meta::resource_version(&secret) {
            *parsed = (meta::resource_version(&secret).to_owned(), Certificate::from_secret(&secret).map(Arc::new));
        }
        parsed.1.clone()
    }
}

async fn wait_for_lists(informers: &[Informer]) {
    let deadline = Instant::now() + LIST_PATIENCE;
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

fn drop_schemas(definition: &mut Value) {
    definition["metadata"]["annotations"].take();
    for version in definition["spec"]["versions"].as_array_mut().into_iter().flatten() {
        version["schema"].take();
    }
}

fn served_version(definition: &Value) -> Option<&'static str> {
    let versions = tree::items(definition, &["spec", "versions"]);
    let is_served = |name: &&str| versions.iter().any(|version| version["name"] == *name && version["served"] == true);
    VERSIONS.into_iter().find(is_served).filter(|_| meta::is_condition_true(definition, "Established"))
}
