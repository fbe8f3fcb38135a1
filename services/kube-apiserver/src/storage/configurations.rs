//! Objects that configure the server itself, such as webhooks, in compiled form.
//!
//! They are read from the watch cache, which first has to catch up with this server's own writes. So a change holds
//! for the next request after it was answered. Other servers follow as soon as their watch delivers it.

use super::scope::Scope;
use super::{Cacher, Storage};
use api_resources::errors::ApiError;
use api_resources::resource::{Name, Resource};
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use serde_json::Value;
use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

/// The compiled form of the objects of a built-in resource.
pub trait Configuration: Send + Sync + Sized + 'static {
    /// Group, version and plural name.
    const RESOURCE: (&str, &str, &str);

    /// Runs once for each revision of an object, when a request first needs it.
    fn compile(object: &Value) -> Self;
}

#[derive(Default)]
pub(super) struct Configurations {
    writes: ArcSwap<Vec<Arc<LatestWrite>>>,
    /// A [`Compiled`] for each type that has been asked for.
    compiled: ArcSwap<Vec<Arc<dyn Any + Send + Sync>>>,
}

/// The revision that caches of a storage prefix must reach to hold everything that this server wrote there.
struct LatestWrite {
    prefix: Name,
    revision: AtomicI64,
}

struct Compiled<T> {
    cacher: Arc<Cacher>,
    latest_write: Arc<LatestWrite>,
    current: Mutex<Snapshot<T>>,
}

struct Snapshot<T> {
    /// Position of the cache's history; `None` before the first compilation.
    cursor: Option<u64>,
    /// Name and revision of each item.
    sources: Vec<(String, i64)>,
    items: Arc<[Arc<T>]>,
}

impl Configurations {
    pub(super) fn record_write(&self, res: &Resource, revision: i64) {
        for write in self.writes.load().iter().filter(|write| write.prefix == res.storage) {
            write.revision.fetch_max(revision, Ordering::AcqRel);
        }
    }

    fn latest_write(&self, res: &Resource) -> Option<Arc<LatestWrite>> {
        self.writes.load().iter().find(|write| write.prefix == res.storage).cloned()
    }

    fn compiled<T: Configuration>(&self) -> Option<Arc<Compiled<T>>> {
        self.compiled.load().iter().find(|any| any.is::<Compiled<T>>())?.clone().downcast().ok()
    }
}

impl Storage {
    /// Returns all objects of a type in the order of their names, or none if its resource is not served.
    pub async fn configurations<T: Configuration>(&self) -> Result<Arc<[Arc<T>]>, ApiError> {
        let compiled = match self.0.configurations.compiled::<T>() {
            Some(compiled) => compiled,
            None => {
                let (group, version, plural) = T::RESOURCE;
                let Some(res) = self.builtin(group, version, plural) else { return Ok(Arc::default()) };
                let current = Mutex::new(Snapshot { cursor: None, sources: Vec::new(), items: Arc::default() });
                let cacher = self.cache(res);
                let latest_write = self.latest_write(res).await?;
                let compiled = Arc::new(Compiled { cacher, latest_write, current });
                append(&self.0.configurations.compiled, compiled.clone());
                compiled
            }
        };
        compiled.latest_write.wait(&compiled.cacher).await?;
        Ok(compiled.items())
    }

    /// Returns a watch cache once it has synced and holds every write that this server has answered.
    pub async fn cache_with_own_writes(&self, res: &Resource) -> Result<Arc<Cacher>, ApiError> {
        let cacher = self.cache(res);
        self.latest_write(res).await?.wait(&cacher).await?;
        Ok(cacher)
    }

    async fn latest_write(&self, res: &Resource) -> Result<Arc<LatestWrite>, ApiError> {
        let configurations = &self.0.configurations;
        let write = configurations.latest_write(res).unwrap_or_else(|| {
            let write = Arc::new(LatestWrite { prefix: res.storage.clone(), revision: AtomicI64::new(0) });
            append(&configurations.writes, write.clone());
            write
        });
        if write.revision.load(Ordering::Acquire) == 0 {
            // Earlier writes were not recorded, but none is newer than the store.
            let revision = Box::pin(self.0.store.revision()).await?;
            write.revision.fetch_max(revision, Ordering::AcqRel);
        }
        Ok(write)
    }
}

/// Requests that race may each add an entry, of which lookups find the first.
fn append<T: ?Sized>(list: &ArcSwap<Vec<Arc<T>>>, item: Arc<T>) {
    list.rcu(|items| items.iter().chain([&item]).cloned().collect::<Vec<_>>());
}

impl LatestWrite {
    async fn wait(&self, cacher: &Cacher) -> Result<(), ApiError> {
        let revision = self.revision.load(Ordering::Acquire);
        if cacher.is_synced() && cacher.revision() >= revision {
            return Ok(());
        }
        Box::pin(cacher.wait_for_revision(revision)).await?;
        // A store without progress notifications leaves an idle cache behind, which need not be waited for again.
        let reached = cacher.revision().clamp(1, revision);
        let _ = self.revision.compare_exchange(revision, reached, Ordering::AcqRel, Ordering::Acquire);
        Ok(())
    }
}

impl<T: Configuration> Compiled<T> {
    fn items(&self) -> Arc<[Arc<T>]> {
        let mut current = self.current.lock();
        if current.cursor != Some(self.cacher.end_cursor()) {
            let (objects, _, cursor) = self.cacher.snapshot_and_cursor(&Scope::All);
            let sources: Vec<_> = objects.iter().map(|object| (object.name.clone(), object.revision)).collect();
            let items =
                objects.iter().zip(&sources).map(|(object, source)| match current.sources.binary_search(source) {
                    Ok(unchanged) => current.items[unchanged].clone(),
                    Err(_) => Arc::new(T::compile(&object.object())),
                });
            *current = Snapshot { cursor: Some(cursor), items: items.collect(), sources };
        }
        current.items.clone()
    }
}
