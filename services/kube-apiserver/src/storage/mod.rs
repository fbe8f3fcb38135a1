//! Object storage on etcd: keys, transactions and watch caches.
//!
//! Objects are JSON trees while they are modified and JSON text at rest, and `resourceVersion` is the store's revision.
//! Values may be encrypted in upstream's format, which no code outside this module sees.
//!
//! [`Storage`] is the entry point. [`etcd`] is the client, [`codec`] serializes, [`encryption`] encrypts, [`cache`] is
//! the watch cache and [`cacher`] keeps it up to date. [`scope`] names its indexes, and [`text`] shrinks it.

pub mod cache;
pub mod cacher;
mod channel;
pub mod codec;
pub mod compactor;
pub mod configurations;
pub mod connector;
mod dispatch;
pub mod encryption;
pub mod etcd;
mod event_space;
mod interner;
pub mod keys;
mod metrics;
mod pending_writes;
mod resources;
mod revisions;
pub mod scope;
pub mod selection;
mod text;
pub mod weight;

use api_resources::custom::Custom;
use api_resources::errors::ApiError;
use api_resources::registry::Registry;
use api_resources::resource::{GroupVersionResource, Resource};
use apimachinery::meta;
use arc_swap::ArcSwap;
pub use cacher::Cacher;
pub use codec::Stored;
use encryption::Encryption;
pub use etcd::{Store, StoreError};
use parking_lot::Mutex;
use pending_writes::PendingWrite;
use serde_json::Value;
use std::collections::HashMap;
use std::sync::Arc;
use tokio_util::sync::DropGuard;

/// The lifetime of a [fence](Storage::fence_off): far longer than a request runs or a server lags.
const FENCE_SECONDS: i64 = 3600;

/// Tells whether a resource's objects are kept in memory. As upstream, Events are not: they outnumber all other objects
/// and are rarely read. Their watch cache has only a history, and runs only once somebody has watched them.
pub fn is_cached(res: &Resource) -> bool {
    !res.has_ttl
}

/// Conditions that an object must meet to be updated or deleted.
#[derive(Clone, Debug, Default)]
pub struct Preconditions {
    pub uid: Option<String>,
    pub resource_version: Option<String>,
}

impl Preconditions {
    /// Fails with 409 if the UID or resourceVersion differs.
    pub fn check(&self, res: &Resource, object: &Stored) -> Result<(), ApiError> {
        let uid = object.uid();
        if let Some(want) = &self.uid
            && *want != uid
        {
            let reason = format!(
                "the UID in the precondition ({want}) does not match the UID in record ({uid}). \
                 The object might have been deleted and then recreated"
            );
            return Err(ApiError::conflict(res.group(), res.kind(), &object.name, &reason));
        }
        if let Some(want) = &self.resource_version
            && *want != object.revision.to_string()
        {
            let reason = format!(
                "the ResourceVersion in the precondition ({want}) does not match the ResourceVersion in record ({}). \
                 The object might have been modified",
                object.revision
            );
            return Err(ApiError::conflict(res.group(), res.kind(), &object.name, &reason));
        }
        Ok(())
    }
}

/// Returns the 409 of upstream's storage layer for a failed precondition. `field` is `UID` or `ResourceVersion`.
pub fn precondition_failed(res: &Resource, object: &Value, field: &str, want: &str, have: &str) -> ApiError {
    let namespace = meta::namespace(object);
    let name = meta::name(object);
    let place = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    let reason = format!(
        "StorageError: invalid object, Code: 4, Key: /registry/{}/{place}{name}, ResourceVersion: 0, AdditionalErrorMsg: \
         Precondition failed: {field} in precondition: {want}, {field} in object meta: {have}",
        res.storage
    );
    ApiError::conflict(res.group(), res.plural(), name, &reason)
}

/// Result of a compare-and-swap.
#[derive(Debug)]
pub enum Swap {
    /// The write went through.
    Done(Arc<Stored>),
    /// Another writer won the race. Holds the current object, unless it was deleted.
    Conflict(Option<Arc<Stored>>),
}

/// Number of objects of a resource and the total size of their JSON.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    pub count: u64,
    pub bytes: u64,
}

struct Inner {
    store: Store,
    encryption: Arc<Encryption>,
    builtin: Arc<Registry>,
    /// Replaced only while `caches` is locked, so that no cache outlives its resource.
    registry: ArcSwap<Registry>,
    registry_changes: tokio::sync::watch::Sender<()>,
    caches: Mutex<HashMap<GroupVersionResource, Arc<Cacher>>>,
    configurations: configurations::Configurations,
    event_ttl: i64,
    event_space: event_space::EventSpace,
    listed: interner::Interner,
}

/// The server's view of the store.
#[derive(Clone)]
pub struct Storage(Arc<Inner>);

impl Storage {
    /// `event_ttl` is the lifetime of Events in seconds.
    pub fn new(store: Store, encryption: Arc<Encryption>, event_ttl: i64, builtin: Registry) -> Self {
        let builtin = Arc::new(builtin);
        Self(Arc::new(Inner {
            store,
            encryption,
            builtin: builtin.clone(),
            registry: ArcSwap::new(builtin),
            registry_changes: tokio::sync::watch::Sender::new(()),
            caches: Mutex::new(HashMap::new()),
            configurations: configurations::Configurations::default(),
            event_ttl,
            event_space: event_space::EventSpace::default(),
            listed: interner::Interner::default(),
        }))
    }

    /// Returns the raw etcd client, for health checks, compaction and revisions.
    pub fn store(&self) -> &Store {
        &self.0.store
    }

    pub fn encryption(&self) -> &Encryption {
        &self.0.encryption
    }

    /// Reads one object with linearizable consistency.
    pub async fn get(&self, res: &Resource, namespace: &str, name: &str) -> Result<Option<Arc<Stored>>, ApiError> {
        let key = self.0.store.key(res, namespace, name);
        // If the cached copy is current, there is no need to transfer and parse the object.
        if let Some(cached) = self.peek(res, namespace, name)
            && self.0.store.timed("get", res, self.0.store.mod_revision(key.clone())).await? == Some(cached.revision)
        {
            return Ok(Some(cached));
        }
        // Start the watch cache, so that later reads can use it.
        if is_cached(res) {
            self.cache(res);
        }
        // Boxed to keep the future small for cache hits.
        Box::pin(async move {
            let found = self.0.store.timed("get", res, self.0.store.get(&key)).await?;
            self.read(res, found).await
        })
        .await
    }

    /// Decrypts and decodes an entry.
    pub async fn decode(&self, res: &Resource, entry: &etcd::Entry) -> Result<Arc<Stored>, ApiError> {
        decode(&self.0.encryption, res, entry).await
    }

    /// Like [`Self::decode`], for an object that stays in memory until a client has read it.
    pub async fn decode_listed(&self, res: &Resource, entry: &etcd::Entry) -> Result<Arc<Stored>, ApiError> {
        let object = self.decode(res, entry).await?;
        Ok(if is_cached(res) { object } else { self.0.listed.intern(res, object) })
    }

    async fn read(&self, res: &Resource, found: Option<etcd::Entry>) -> Result<Option<Arc<Stored>>, ApiError> {
        match found {
            Some(entry) => self.decode(res, &entry).await.map(Some),
            None => Ok(None),
        }
    }

    /// Returns the cached, possibly stale object as a starting point for a compare-and-swap. Returns `None` after the
    /// encryption configuration has changed, since cached `stale` flags are then unreliable, and for objects that
    /// a webhook converts, since its answer may have changed.
    pub fn peek(&self, res: &Resource, namespace: &str, name: &str) -> Option<Arc<Stored>> {
        let converted = res.custom.as_ref().is_some_and(|custom| custom.has_webhook() && !custom.is_storage_version());
        if converted || self.0.encryption.has_changed(res) {
            return None;
        }
        self.running(res)?.get(&keys::relative(res, namespace, name))
    }

    fn running(&self, res: &Resource) -> Option<Arc<Cacher>> {
        // A request in flight can outlive the definition that it began with.
        let current = |cacher: &&Arc<Cacher>| res.custom.is_none() || std::ptr::eq(res, &**cacher.resource());
        self.0.caches.lock().get(&res.gvr).filter(current).cloned()
    }

    /// Stores a new object, named by its metadata. A resourceVersion in it is dropped.
    pub async fn create(&self, res: &Resource, object: Value) -> Result<Arc<Stored>, ApiError> {
        let lease = self.lease(res).await?;
        let write = self.begin_write(res, object).await?;
        let fence = res.custom.as_ref().map(|custom| self.0.store.fence(&custom.definition.uid));
        let created = self.0.store.create(&write.key, write.value.clone(), lease, fence.as_deref());
        if let Some(revision) = self.0.store.timed("create", res, created).await? {
            self.0.configurations.record_write(res, revision);
            return Ok(write.commit(revision));
        }
        let Stored { namespace, name, .. } = &*write.object;
        if let Some((custom, fence)) = res.custom.as_ref().zip(fence)
            && Box::pin(self.0.store.mod_revision(fence)).await?.is_some()
        {
            custom.definition.terminate();
            res.check_creatable(name)?;
        }
        let existing = self.get(res, namespace, name).await.ok().flatten();
        Err(ApiError::already_exists(
            res.group(),
            res.plural(),
            name,
            existing.is_some_and(|existing| existing.terminating),
        ))
    }

    /// Makes the store refuse new objects of a deleted definition, also from a server that does not know of the
    /// deletion yet. Comparing the definition's own key in each create would make the store read its large value.
    pub async fn fence_off(&self, definition_uid: &str) -> Result<(), ApiError> {
        let store = &self.0.store;
        store
            .create(&store.fence(definition_uid), bytes::Bytes::new(), store.grant(FENCE_SECONDS).await?, None)
            .await?;
        Ok(())
    }

    /// Replaces an object if it is still at `revision`.
    pub async fn swap(&self, res: &Resource, object: Value, revision: i64) -> Result<Swap, ApiError> {
        let lease = self.lease(res).await?;
        let write = self.begin_write(res, object).await?;
        let swapped = self.0.store.swap(&write.key, write.value.clone(), revision, lease);
        match self.0.store.timed("update", res, swapped).await? {
            Ok(written) => {
                self.0.configurations.record_write(res, written);
                Ok(Swap::Done(write.commit(written)))
            }
            Err(found) => self.read(res, found).await.map(Swap::Conflict),
        }
    }

    async fn lease(&self, res: &Resource) -> Result<i64, ApiError> {
        if res.has_ttl { self.0.store.lease(self.0.event_ttl).await.map_err(ApiError::from) } else { Ok(0) }
    }

    /// Turns the tree into text, and frees it before the store is waited for. Callers should not keep trees either:
    /// those of hundreds of waiting writes outgrow the caches of the allocator and of the processor.
    async fn begin_write(&self, res: &Resource, mut object: Value) -> Result<PendingWrite, ApiError> {
        codec::check_readable(&object)?;
        if let Some(custom) = &res.custom {
            // Clients watch from the version of their write, which a cache that starts later would find too old.
            let _ = self.cache(res).wait_for_revision(0).await;
            if !custom.is_storage_version() {
                return Box::pin(self.begin_converted_write(res, custom, object)).await;
            }
        }
        let draft = codec::draft(res, &mut object);
        // An Event must always be able to lose its finalizers.
        if res.has_ttl && !draft.terminating {
            Box::pin(self.0.event_space.take(self.0.store.size_and_quota(), &draft.name, draft.text.len())).await?;
        }
        let key = self.0.store.key(res, &draft.namespace, &draft.name);
        // The cache can reuse the draft only if the served version is also the storage version.
        let (text, cacher) = match res.stored_form(&object) {
            Some(stored) => (serde_json::to_vec(&stored).map_err(ApiError::internal)?.into(), None),
            None => (draft.json(), self.running(res)),
        };
        let value = self.0.encryption.seal(res, &key, text).await?;
        Ok(PendingWrite::new(key, value, draft, cacher))
    }

    /// Converts there and back before writing, so that the client sees what a read will return.
    async fn begin_converted_write(
        &self,
        res: &Resource,
        custom: &Custom,
        mut object: Value,
    ) -> Result<PendingWrite, ApiError> {
        meta::metadata_mut(&mut object).remove("resourceVersion");
        let stored = custom.to_storage(object).await?;
        codec::check_readable(&stored)?;
        let text = serde_json::to_vec(&stored).map_err(ApiError::internal)?;
        let draft = codec::decode_custom(res, custom, stored, 0).await?;
        let key = self.0.store.key(res, &draft.namespace, &draft.name);
        let value = self.0.encryption.seal(res, &key, text.into()).await?;
        Ok(PendingWrite::new(key, value, draft, self.running(res)))
    }

    /// Removes an object if it is still at `revision`; on success the last state carries the version of its deletion.
    pub async fn remove(&self, res: &Resource, object: &Stored) -> Result<Swap, ApiError> {
        let key = self.0.store.key(res, &object.namespace, &object.name);
        match self.0.store.timed("delete", res, self.0.store.remove(&key, object.revision)).await? {
            Ok(removed) => {
                self.0.configurations.record_write(res, removed);
                Ok(Swap::Done(Arc::new(object.clone().with_revision(removed))))
            }
            Err(found) => self.read(res, found).await.map(Swap::Conflict),
        }
    }

    /// Removes an object that cannot be decrypted or decoded; 409 if it can be.
    pub async fn remove_unreadable(
        &self,
        res: &Resource,
        namespace: &str,
        name: &str,
        dry_run: bool,
    ) -> Result<(), ApiError> {
        let store = &self.0.store;
        let key = store.key(res, namespace, name);
        let mut found = store.get(&key).await?;
        loop {
            let entry = found.ok_or_else(|| ApiError::not_found(res.group(), res.plural(), name))?;
            // A KMS plugin or a conversion webhook that is down says nothing about the object.
            let is_readable = match self.0.encryption.open(res, &entry.key, &entry.value).await {
                Err(outage @ encryption::EncryptionError::Kms(..)) => return Err(outage.into()),
                opened => opened.is_ok_and(|decrypted| codec::parse(res, &decrypted.text).is_ok()),
            };
            if is_readable {
                let reason = format!(
                    "StorageError: invalid object, Code: 4, Key: {}, ResourceVersion: 0, AdditionalErrorMsg: \
                     unsafe deletion is not allowed because the object is decodable from storage",
                    String::from_utf8_lossy(&key)
                );
                return Err(ApiError::conflict(res.group(), res.plural(), name, &reason));
            }
            if dry_run {
                return Ok(());
            }
            match store.timed("delete", res, store.remove(&key, entry.mod_revision)).await? {
                Ok(_) => return Ok(()),
                Err(current) => found = current,
            }
        }
    }

    /// Runs a read-modify-write loop that retries on conflicts. `change` gets the object with its resourceVersion. An
    /// unchanged result is written only if the stored value is stale.
    pub async fn guaranteed_update<F>(
        &self,
        res: &Resource,
        namespace: &str,
        name: &str,
        preconditions: &Preconditions,
        mut change: F,
    ) -> Result<Arc<Stored>, ApiError>
    where
        F: FnMut(Value) -> Result<Value, ApiError>,
    {
        let mut current = self.get(res, namespace, name).await?;
        loop {
            let Some(stored) = current else { return Err(ApiError::not_found(res.group(), res.plural(), name)) };
            preconditions.check(res, &stored)?;
            let old = stored.object();
            let new = change(old.clone())?;
            if new == old && !stored.stale {
                return Ok(stored);
            }
            match self.swap(res, new, stored.revision).await? {
                Swap::Done(stored) => return Ok(stored),
                Swap::Conflict(found) => current = found,
            }
        }
    }

    /// Removes one object whatever its version, unless the preconditions fail.
    pub async fn delete(
        &self,
        res: &Resource,
        namespace: &str,
        name: &str,
        preconditions: &Preconditions,
    ) -> Result<Arc<Stored>, ApiError> {
        let mut current = self.get(res, namespace, name).await?;
        loop {
            let Some(stored) = current else { return Err(ApiError::not_found(res.group(), res.plural(), name)) };
            preconditions.check(res, &stored)?;
            match self.remove(res, &stored).await? {
                Swap::Done(stored) => return Ok(stored),
                Swap::Conflict(found) => current = found,
            }
        }
    }

    /// Returns the resource's watch cache, starting it on first use. It may not be [`Cacher::synced`] yet.
    pub fn cache(&self, res: &Resource) -> Arc<Cacher> {
        let mut caches = self.0.caches.lock();
        if let Some(cacher) = caches.get(&res.gvr) {
            return cacher.clone();
        }
        let registered = self.registry().lookup(res.group(), res.version(), res.plural()).cloned();
        // A request in flight can outlive its resource. Internal records have no verbs and are never registered.
        let removed = registered.is_none() && !res.verbs.is_empty();
        let current = registered.unwrap_or_else(|| Arc::new(res.clone()));
        let cacher = Cacher::start(self.0.store.clone(), self.0.encryption.clone(), current);
        if removed {
            drop(cacher.stop_on_drop());
        } else {
            caches.insert(res.gvr.clone(), cacher.clone());
        }
        cacher
    }

    /// Starts a watch cache that is the caller's alone and runs until the guard is dropped.
    pub fn private_cache(&self, res: Arc<Resource>) -> (Arc<Cacher>, DropGuard) {
        let cacher = Cacher::start(self.0.store.clone(), self.0.encryption.clone(), res);
        let running = cacher.stop_on_drop();
        (cacher, running)
    }

    /// Returns `None` if the resource's watch cache is not running, and a guess if it is not [cached](is_cached).
    pub fn stats(&self, res: &Resource) -> Option<Stats> {
        match is_cached(res) {
            true => self.running(res).map(|cache| cache.stats()),
            false => Some(Stats { count: 10_000, bytes: 10_000_000 }),
        }
    }

    /// Returns the number of Nodes, or 0 before they are cached.
    pub fn node_count(&self) -> usize {
        self.builtin("", "v1", "nodes").and_then(|res| self.running(res)).map_or(0, |nodes| nodes.len())
    }

    /// Tells whether any watch cache is [cut off](Cacher::is_cut_off) from the store.
    pub fn is_cut_off(&self) -> bool {
        self.0.caches.lock().values().any(|cacher| cacher.is_cut_off())
    }

    /// Makes every watcher look at its cache and at the server's state.
    pub fn wake_watchers(&self) {
        let caches: Vec<_> = self.0.caches.lock().values().cloned().collect();
        caches.iter().for_each(|cacher| cacher.wake_all());
    }

    /// Returns the object count of every running watch cache.
    pub fn sizes(&self) -> Vec<(Arc<Resource>, usize)> {
        let caches = self.0.caches.lock();
        let mut sizes: Vec<_> =
            caches.values().filter(|c| is_cached(c.resource())).map(|c| (c.resource().clone(), c.len())).collect();
        sizes.sort_unstable_by(|(a, _), (b, _)| {
            (a.group(), a.plural(), a.version()).cmp(&(b.group(), b.plural(), b.version()))
        });
        sizes.dedup_by(|(a, _), (b, _)| (a.group(), a.plural()) == (b.group(), b.plural()));
        sizes
    }

    /// Returns all cached objects without waiting. The result may be stale, and is empty until the cache has synced.
    pub fn cached(&self, res: &Resource) -> Vec<Arc<Stored>> {
        self.cache(res).snapshot("").0
    }

    /// One cached object, without waiting.
    pub fn cached_get(&self, res: &Resource, namespace: &str, name: &str) -> Option<Arc<Stored>> {
        self.cache(res).get(&keys::relative(res, namespace, name))
    }

    /// Lists objects with a consistent read from the watch cache, optionally in one namespace.
    pub async fn list(&self, res: &Resource, namespace: Option<&str>) -> Result<(Vec<Arc<Stored>>, i64), ApiError> {
        let cacher = self.cache(res);
        cacher.wait_until_fresh().await?;
        Ok(cacher.snapshot(&namespace.filter(|n| !n.is_empty()).map(|n| format!("{n}/")).unwrap_or_default()))
    }
}

/// Decrypts and decodes an entry.
async fn decode(encryption: &Encryption, res: &Resource, entry: &etcd::Entry) -> Result<Arc<Stored>, ApiError> {
    let decrypted = encryption.open(res, &entry.key, &entry.value).await?;
    let text = &decrypted.text;
    let revision = entry.mod_revision;
    let stored = match &res.custom {
        Some(custom) => Box::pin(codec::decode_custom(res, custom, codec::parse(res, text)?, revision)).await?,
        None => codec::decode(res, text, revision)?,
    };
    Ok(Arc::new(Stored { stale: stored.stale || decrypted.stale, ..stored }))
}

/// Formats a decoding error with the entry's key, to identify the object in a list.
pub fn describe_unreadable(entry: &etcd::Entry, error: &ApiError) -> String {
    let reason = error.to_string();
    let reason = reason.strip_prefix("Internal error occurred: ").unwrap_or(&reason);
    format!("unable to transform key {:?}: {reason}", String::from_utf8_lossy(&entry.key))
}

impl From<encryption::EncryptionError> for ApiError {
    fn from(error: encryption::EncryptionError) -> Self {
        match error {
            encryption::EncryptionError::Kms(..) => ApiError::unavailable(error.to_string()),
            other => ApiError::internal(other),
        }
    }
}

impl From<StoreError> for ApiError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Compacted => ApiError::expired("The provided resource version is too old."),
            StoreError::FutureRevision | StoreError::Unimplemented => ApiError::internal(error),
            StoreError::Unavailable(reason) => ApiError::unavailable(format!("the store cannot be reached: {reason}")),
            StoreError::Timeout => ApiError::timeout("the store did not answer in time", 1),
            StoreError::TooLarge => ApiError::too_large("the object is larger than the store accepts"),
            StoreError::Unreadable(reason) | StoreError::Other(reason) => ApiError::internal(reason),
        }
    }
}
