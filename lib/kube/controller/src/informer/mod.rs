//! Informers: a local cache of one resource, kept current by list and watch.
//!
//! This file has the methods for reading the cache. [`start`] creates an informer, [`reflector`] fills its [`cache`],
//! and [`changes`] reports to its subscribers.

mod cache;
mod cached_object;
mod changes;
mod reflector;
mod start;

use std::fmt;
use std::sync::Arc;

use api_types::Meta;
use futures_util::{Stream, stream};
use parking_lot::RwLock;
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::cache::Cache;
pub use self::cached_object::CachedObject;
pub use self::changes::{Change, Changes};
pub use self::start::{InformerBuilder, InformerParams};
use crate::ObjectRef;

/// Returns the keys under which an object is indexed, like client-go's `IndexFunc`. To keep several indexes in one
/// informer, begin each key with the name of its index.
pub type IndexFunc<T = Value> = fn(&T) -> Vec<String>;

/// A handle to a cache that all clones share. The watch stops when the last handle is dropped.
///
/// The cache lags behind the API server, and may not yet show a write that this process has made. Methods that return
/// several objects return them in arbitrary order.
pub struct Informer<T = Value> {
    cache: Arc<RwLock<Cache<T>>>,
    revision: watch::Receiver<Option<u64>>,
    task: Arc<AbortOnDropHandle<()>>,
}

impl<T> Clone for Informer<T> {
    fn clone(&self) -> Self {
        Informer { cache: Arc::clone(&self.cache), revision: self.revision.clone(), task: Arc::clone(&self.task) }
    }
}

impl<T> fmt::Debug for Informer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Informer")
    }
}

impl<T: Meta> Informer<T> {
    /// Waits until the cache holds the initial list. Keeps waiting while the API server does not serve the resource.
    pub async fn synced(&self) {
        let mut revision = self.revision.clone();
        let _ = revision.wait_for(Option::is_some).await;
    }

    /// Returns true if the cache holds the initial list.
    pub fn is_synced(&self) -> bool {
        self.revision().is_some()
    }

    /// Returns the store's revision that the cache has at least reached, like client-go's `LastSyncResourceVersion`.
    /// It is `None` before the initial list, and 0 if the server's resource versions are not numbers.
    pub fn revision(&self) -> Option<u64> {
        *self.revision.borrow()
    }

    /// Returns a stream that yields after the initial list and after each relist, even if no object has changed.
    pub fn lists(&self) -> impl Stream<Item = ()> + use<T> {
        stream::unfold(self.revision.clone(), |mut revision| async move {
            revision.changed().await.ok().map(|()| ((), revision))
        })
    }

    /// Looks up an object. `namespace` is empty for cluster-scoped resources.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<T>> {
        let cached = self.cache.read().get(namespace, name).cloned();
        cached.map(|cached| cached.object())
    }

    /// Iterates over a snapshot of all objects. Objects that are stored as text (see [`InformerParams::compact`]) are
    /// decoded one at a time.
    pub fn iter(&self) -> impl Iterator<Item = Arc<T>> + use<T> {
        let snapshot: Vec<CachedObject<T>> = self.cache.read().all().cloned().collect();
        snapshot.into_iter().map(|cached| cached.object())
    }

    pub fn list(&self) -> Vec<Arc<T>> {
        self.iter().collect()
    }

    /// Counts all objects without decoding them.
    pub fn count(&self) -> usize {
        self.cache.read().count()
    }

    /// Like [`Informer::iter`], for one namespace.
    pub fn iter_namespace(&self, namespace: &str) -> impl Iterator<Item = Arc<T>> + use<T> {
        self.cached_in(namespace).into_iter().map(|cached| cached.object())
    }

    pub fn list_namespace(&self, namespace: &str) -> Vec<Arc<T>> {
        self.iter_namespace(namespace).collect()
    }

    /// Returns the objects of a namespace without decoding them.
    pub fn cached_in(&self, namespace: &str) -> Vec<CachedObject<T>> {
        self.cache.read().in_namespace(namespace).cloned().collect()
    }

    /// Returns the objects with an owner reference to this UID.
    pub fn by_owner_uid(&self, uid: &str) -> Vec<Arc<T>> {
        self.cached_by_owner_uid(uid).iter().map(CachedObject::object).collect()
    }

    /// Like [`Informer::by_owner_uid`], without decoding the objects.
    pub fn cached_by_owner_uid(&self, uid: &str) -> Vec<CachedObject<T>> {
        self.cache.read().by_owner.get(uid)
    }

    /// Iterates over the objects to which the informer's [`IndexFunc`] gives this key.
    pub fn by_index(&self, key: &str) -> impl Iterator<Item = Arc<T>> + use<T> {
        self.cached_by_index(key).into_iter().map(|cached| cached.object())
    }

    /// Like [`Informer::by_index`], without decoding the objects.
    pub fn cached_by_index(&self, key: &str) -> Vec<CachedObject<T>> {
        self.cache.read().by_index.get(key)
    }

    /// Counts the objects of [`Informer::by_index`] in constant time.
    pub fn count_by_index(&self, key: &str) -> usize {
        self.cache.read().by_index.count(key)
    }

    /// Returns the objects that exist but do not fit `T`, each with the error of its deserialization.
    ///
    /// An object can be unreadable if a later release has stored a value that this release does not know. All other
    /// methods treat such an object as absent, so check this list before you destroy anything because an object is
    /// missing.
    pub fn unreadable(&self) -> Vec<(ObjectRef, String)> {
        self.cache.read().unreadable.iter().map(|(object, error)| (object.clone(), error.clone())).collect()
    }

    /// Subscribes to changes. The current content arrives first, as [`Change::Applied`].
    pub fn subscribe(&self) -> Changes<T> {
        self.cache.write().subscribe()
    }

    /// Like [`Informer::subscribe`], without the current content.
    pub fn subscribe_from_now(&self) -> Changes<T> {
        self.cache.write().subscribe_from_now()
    }

    /// Waits until the cache is synced and an object meets a condition, and returns that state of the object. Both the
    /// argument of `condition` and the result are `None` for an object that does not exist.
    ///
    /// A controller can use this to wait until its own write has reached the cache. There is no timeout.
    pub async fn wait_for(
        &self,
        namespace: &str,
        name: &str,
        mut condition: impl FnMut(Option<&T>) -> bool,
    ) -> Option<Arc<T>> {
        self.synced().await;
        let mut changes = self.subscribe_from_now();
        loop {
            let object = self.get(namespace, name);
            if condition(object.as_deref()) {
                return object;
            }
            // The subscription cannot end, since `self` keeps the cache alive.
            changes.recv().await;
        }
    }
}
