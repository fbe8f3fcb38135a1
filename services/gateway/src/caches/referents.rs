//! Watches the Secrets and ConfigMaps that Ingresses and Gateways refer to (the *referents*), each by its name.
//!
//! Each namespace has a memory budget for its referents. An object's size is known only after it has been read, so the
//! objects are fetched in small batches until the budget is used up.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use apimachinery::meta;
use client::{Client, resource};
use controller::{Informer, InformerParams};
use gateway_class::budget::Budgets;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;
use tracing::warn;

use super::{Caches, Watched, trim, wait_for_lists};
use crate::cluster::Reference;
use crate::model::Certificate;

/// The most watches on one connection. The API server allows 1000 concurrent requests per connection.
const PER_CONNECTION: usize = 500;
/// The most watches in one namespace.
const PER_NAMESPACE: usize = 2000;
/// The most watches in all namespaces together.
const TOTAL: usize = 10_000;
/// The most objects of one namespace that are fetched concurrently.
const BATCH: usize = 16;
/// The estimated memory overhead of one entry in an object's `data`.
const ENTRY_OVERHEAD_BYTES: usize = 128;

pub struct Referents {
    kubeconfig: PathBuf,
    clients: Vec<Arc<Client>>,
    pub watched: BTreeMap<Reference, WatchedReferent>,
    /// The referents that are wanted but not watched, because a limit or budget is exceeded.
    pub over_budget: BTreeSet<Reference>,
}

pub struct WatchedReferent {
    watched: Watched,
    /// Counts this watch against the client's [`PER_CONNECTION`] limit.
    _client: Arc<Client>,
    parsed: Mutex<ParsedCertificate>,
}

/// Caches the certificate of a Secret, so that each version of the Secret is parsed only once.
#[derive(Default)]
struct ParsedCertificate {
    resource_version: String,
    certificate: Option<Arc<Certificate>>,
}

impl WatchedReferent {
    pub fn object(&self) -> Option<Arc<Value>> {
        self.watched.informer.iter().next()
    }

    pub fn certificate(&self) -> Option<Arc<Certificate>> {
        let secret = self.object()?;
        let mut parsed = self.parsed.lock();
        if parsed.resource_version != meta::resource_version(&secret) {
            let resource_version = meta::resource_version(&secret).to_owned();
            let certificate = Certificate::from_secret(&secret).map(Arc::new);
            *parsed = ParsedCertificate { resource_version, certificate };
        }
        parsed.certificate.clone()
    }

    /// Estimates the object's memory in bytes. The data counts twice, because it is kept as text and in parsed form.
    fn size(&self) -> usize {
        let object = self.object().unwrap_or_default();
        let entries = object["data"].as_object().into_iter().flatten();
        entries.map(|(key, text)| ENTRY_OVERHEAD_BYTES + 2 * (key.len() + text.as_str().map_or(0, str::len))).sum()
    }
}

/// The watches of one namespace.
#[derive(Default)]
struct Usage {
    count: usize,
    /// The number of watches whose initial list has not arrived yet.
    loading: usize,
    bytes: usize,
}

impl Referents {
    pub fn new(kubeconfig: PathBuf) -> Referents {
        Referents { kubeconfig, clients: Vec::new(), watched: BTreeMap::new(), over_budget: BTreeSet::new() }
    }

    /// Stops watching the largest objects of each namespace that is over budget, and returns the remaining usage.
    /// Objects are kept from the smallest up, including the object that crosses the limit. If that object were dropped,
    /// the namespace would be under budget again, and the object would be fetched and dropped over and over.
    fn shed(&mut self, budgets: &Budgets) -> BTreeMap<String, Usage> {
        let mut all = Vec::from_iter(std::mem::take(&mut self.watched));
        all.sort_by_cached_key(|(_, referent)| referent.size());
        let mut usages: BTreeMap<String, Usage> = BTreeMap::new();
        for (reference, referent) in all {
            let (_, (namespace, _)) = &reference;
            let usage = usages.entry(namespace.clone()).or_default();
            if usage.bytes < budgets.of(namespace) {
                usage.count += 1;
                if !referent.watched.informer.is_synced() {
                    usage.loading += 1;
                }
                usage.bytes += referent.size();
                self.watched.insert(reference, referent);
            }
        }
        usages
    }

    /// Finds or creates a client whose connection can take another watch.
    fn client(&mut self) -> Option<Arc<Client>> {
        // Each watch holds one reference to its client, and `self.clients` holds one more.
        if let Some(client) = self.clients.iter().find(|client| Arc::strong_count(client) <= PER_CONNECTION) {
            return Some(Arc::clone(client));
        }
        let client = Client::from_kubeconfig(&self.kubeconfig);
        let client = Arc::new(client.inspect_err(|error| warn!(%error, "cannot watch Secrets")).ok()?);
        self.clients.push(Arc::clone(&client));
        Some(client)
    }
}

impl Caches {
    /// Watches exactly the `wanted` objects, and waits until `deadline` for them to load. Returns true if a watch was
    /// started or the set of objects over budget has changed. Either case also wakes [`Caches::changed`].
    pub async fn watch_referents(
        &mut self,
        wanted: &BTreeSet<Reference>,
        budgets: &Budgets,
        deadline: Instant,
    ) -> bool {
        self.referents.watched.retain(|reference, _| wanted.contains(reference));
        let previously_over_budget = std::mem::take(&mut self.referents.over_budget);
        let mut has_changed = false;
        loop {
            let started = self.start_batch(wanted, budgets);
            has_changed |= !started.is_empty();
            wait_for_lists(&started, deadline).await;
            if started.is_empty() || Instant::now() >= deadline {
                break;
            }
        }
        if previously_over_budget != self.referents.over_budget {
            has_changed = true;
            let _ = self.sender.send(super::Event::Other);
        }
        has_changed
    }

    /// Starts up to [`BATCH`] of the missing watches in each namespace, and returns their informers.
    fn start_batch(&mut self, wanted: &BTreeSet<Reference>, budgets: &Budgets) -> Vec<Informer> {
        let mut usages = self.referents.shed(budgets);
        let mut started = Vec::new();
        self.referents.over_budget.clear();
        for reference @ (_, (namespace, name)) in wanted {
            // The name goes into a field selector. An Ingress can contain any text, so reject names that could change
            // the selector's meaning.
            let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
            if !is_name || name.is_empty() || self.referents.watched.contains_key(reference) {
                continue;
            }
            let usage = usages.entry(namespace.clone()).or_default();
            if usage.bytes >= budgets.of(namespace)
                || usage.count >= PER_NAMESPACE
                || self.referents.watched.len() >= TOTAL
            {
                self.referents.over_budget.insert(reference.clone());
            } else if usage.loading < BATCH {
                if let Some(informer) = self.start_referent(reference) {
                    started.push(informer);
                }
                usage.count += 1;
                usage.loading += 1;
            }
        }
        started
    }

    fn start_referent(&mut self, reference @ (referent, (namespace, name)): &Reference) -> Option<Informer> {
        let client = self.referents.client()?;
        // The API server requires the Secret's type in the selector, so that a reference cannot expose a Secret of
        // another type.
        let (resource, field_selector) = match referent.secret_type() {
            Some(kind) => (resource::SECRETS, format!("metadata.name={name},type={kind}")),
            None => (resource::CONFIGMAPS, format!("metadata.name={name}")),
        };
        let params = InformerParams { namespace: Some(namespace.clone()), field_selector, ..trim::params(resource) };
        let watched = self.watch(&client, resource, params);
        let informer = watched.informer.clone();
        let referent = WatchedReferent { watched, _client: client, parsed: Mutex::default() };
        self.referents.watched.insert(reference.clone(), referent);
        Some(informer)
    }
}
