//! CustomResourceDefinitions: turns them into resources of the registry, and looks after their status and deletion.
//!
//! [`Definitions`] follows the watch cache of the definitions. Requests bring it up to date themselves, so a definition
//! is served as soon as a client of this server can know that it is established, and never reported missing before all
//! are loaded. [`controller`] writes the status, [`finalizer`] deletes the objects of a deleted definition, and
//! [`conversion`] calls its webhook. Every API server runs all of this; compare-and-swap settles who writes.

mod controller;
mod conversion;
mod finalizer;

pub use controller::run;

use crate::request_info::Attributes;
use crate::storage::scope::Scope;
use crate::storage::{Cacher, Storage, Stored};
use api_resources::custom::status::{self, Claim};
use api_resources::custom::{Definition, Outline};
use api_resources::errors::ApiError;
use api_resources::registry::custom_resources;
use api_resources::resource::Resource;
use apimachinery::meta;
use apimachinery::tree::str_at;
use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The definitions that this server has loaded.
pub struct Definitions {
    storage: Storage,
    /// The status records the generation that it describes.
    observes_generation: bool,
    /// Position in the cache's history up to which `entries` is current. No synced cache is at 0.
    cursor: AtomicU64,
    entries: Mutex<BTreeMap<String, Arc<Entry>>>,
}

/// One revision of a definition.
struct Entry {
    stored: Arc<Stored>,
    group: String,
    claims: Vec<Claim>,
    /// The status needs no change, whatever names other definitions have.
    settled: bool,
    /// The definition is deleted and waits for its objects to go.
    finalizing: bool,
    /// `None` until the definition is established.
    served: Option<Arc<Served>>,
}

/// The resources of a definition. They last as long as its spec and names, and with them their watches.
struct Served {
    spec: Bytes,
    accepted_names: String,
    definition: Arc<Definition>,
    resources: Vec<Arc<Resource>>,
}

impl Definitions {
    pub fn new(storage: Storage, observes_generation: bool) -> Self {
        Self { storage, observes_generation, cursor: AtomicU64::new(0), entries: Mutex::default() }
    }

    fn resource(&self) -> Result<&Resource, ApiError> {
        self.storage.require("apiextensions.k8s.io", "customresourcedefinitions")
    }

    /// Makes the registry reflect every definition that this server has written or cached.
    pub async fn refresh(&self) -> Result<(), ApiError> {
        let cacher = self.storage.cache_with_own_writes(self.resource()?).await?;
        self.load(&cacher);
        Ok(())
    }

    /// Prepares the registry for a request that is not for a built-in resource. Returns the deprecation warning.
    pub async fn prepare(&self, a: &Attributes) -> Result<Option<String>, ApiError> {
        self.refresh().await?;
        let warning = || {
            let registry = self.storage.registry();
            let custom = registry.lookup(&a.group, &a.version, &a.resource)?.custom.as_ref()?;
            Some(custom.version().deprecation.clone())
        };
        if let Some(warning) = warning() {
            return Ok(warning);
        }
        Box::pin(self.catch_up()).await?;
        Ok(warning().flatten())
    }

    /// Prepares the registry for a request that is not for a resource, if that shows custom resources.
    pub async fn prepare_path(&self, path: &str) -> Result<(), ApiError> {
        let mut parts = path.split('/').skip(1).filter(|part| !part.is_empty());
        match (parts.next(), parts.next(), parts.next()) {
            (Some("apis"), Some(group), version) => {
                self.refresh().await?;
                let is_asked = |r: &Arc<Resource>| r.group() == group && version.is_none_or(|v| v == r.version());
                let known = self.storage.registry().resources().iter().any(is_asked);
                if known { Ok(()) } else { self.catch_up().await }
            }
            (Some("apis" | "openapi"), ..) => self.refresh().await,
            _ => Ok(()),
        }
    }

    /// Also loads what other servers have written, which a client may have learnt from them or from the store.
    async fn catch_up(&self) -> Result<(), ApiError> {
        let cacher = self.storage.cache(self.resource()?);
        cacher.wait_until_fresh().await?;
        self.load(&cacher);
        Ok(())
    }

    fn load(&self, cacher: &Cacher) {
        let is_current = || self.cursor.load(Ordering::Acquire) == cacher.end_cursor();
        if is_current() {
            return;
        }
        let mut entries = self.entries.lock();
        if is_current() {
            return;
        }
        let (objects, _, cursor) = cacher.snapshot_and_cursor(&Scope::All);
        let entry = |stored: Arc<Stored>| match entries.get(&stored.name) {
            Some(same) if same.stored.revision == stored.revision => (stored.name.clone(), same.clone()),
            previous => (stored.name.clone(), Arc::new(self.entry(stored, previous.and_then(|e| e.served.as_ref())))),
        };
        let new: BTreeMap<_, _> = objects.into_iter().map(entry).collect();
        if !served(&new).map(Arc::as_ptr).eq(served(&entries).map(Arc::as_ptr)) {
            self.storage.serve_custom(served(&new).flat_map(|served| served.resources.clone()).collect());
        }
        *entries = new;
        self.cursor.store(cursor, Ordering::Release);
    }

    fn entry(&self, stored: Arc<Stored>, previous: Option<&Arc<Served>>) -> Entry {
        let Outline { object: crd, spec } = Outline::parse(&stored.json());
        let accepted_names = crd["status"]["acceptedNames"].to_string();
        let served = meta::is_condition_true(&crd, "Established").then(|| match previous {
            Some(same)
                if (same.definition.uid.as_str(), &same.spec, &same.accepted_names)
                    == (meta::uid(&crd), &spec, &accepted_names) =>
            {
                same.clone()
            }
            _ => {
                let webhook = conversion::webhook(&self.storage, &crd["spec"]["conversion"]);
                let definition = Arc::new(Definition::new(&crd, stored.json(), webhook));
                Arc::new(Served { spec, accepted_names, resources: custom_resources(&definition), definition })
            }
        });
        if let Some(served) = served.as_ref().filter(|_| stored.terminating) {
            served.definition.terminate();
        }
        Entry {
            group: str_at(&crd, &["spec", "group"]).to_owned(),
            claims: status::claims(&crd),
            finalizing: stored.terminating && meta::finalizers(&crd).contains(&status::FINALIZER),
            settled: self.next_status(crd, &[]).is_none(),
            served,
            stored,
        }
    }

    /// Returns the status that a definition should have, unless it has it.
    fn next_status(&self, mut crd: Value, taken: &[&Claim]) -> Option<Value> {
        let before = crd["status"].clone();
        status::update(&mut crd, taken, &apimachinery::time::now_rfc3339());
        if self.observes_generation {
            status::observe_generation(&mut crd);
        }
        Some(crd["status"].take()).filter(|status| *status != before)
    }
}

fn served(entries: &BTreeMap<String, Arc<Entry>>) -> impl Iterator<Item = &Arc<Served>> {
    entries.values().filter_map(|entry| entry.served.as_ref())
}
