//! Deletes the objects of a deleted definition, waits for their own finalizers, and then lets the definition go.
//!
//! The objects are read as they are stored, because their conversion webhook is often uninstalled by then. As upstream,
//! these deletions do not pass admission.

use super::Definitions;
use crate::storage::scope::Scope;
use crate::storage::{Storage, Stored};
use api_resources::custom::{Outline, status};
use api_resources::errors::ApiError;
use api_resources::generic;
use api_resources::registry::unconverted;
use api_resources::resource::Resource;
use apimachinery::meta::{self, Condition};
use apimachinery::time;
use daemon::backoff::Backoff;
use futures_util::future::try_join_all;
use std::sync::Arc;

/// Number of objects that are deleted at once.
const CONCURRENCY: usize = 16;

struct Finalizer {
    definitions: Arc<Definitions>,
    name: String,
    uid: String,
}

/// Retries until the definition no longer waits for its objects.
pub async fn run(definitions: Arc<Definitions>, name: String, uid: String) {
    let finalizer = Finalizer { definitions, name, uid };
    let mut backoff = Backoff::default();
    while let Err(error) = finalizer.finalize().await {
        tracing::warn!(%error, name = finalizer.name, "failed to delete custom resources; retrying");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

impl Finalizer {
    async fn finalize(&self) -> Result<(), ApiError> {
        let storage = &self.definitions.storage;
        let Some(crd) = self.current().await? else { return Ok(()) };
        let res = Arc::new(unconverted(&Outline::parse(&crd.json()).object));
        if storage.registry().is_builtin(res.group(), res.plural()) {
            return self.report(status::OVERLAPS_BUILTIN).await;
        }
        storage.fence_off(&self.uid).await?;
        let (cacher, _running) = storage.private_cache(res.clone());
        let mut changes = cacher.subscribe();
        let mut reported = false;
        loop {
            cacher.wait_until_fresh().await?;
            let (mut objects, _, cursor) = cacher.snapshot_and_cursor(&Scope::All);
            if objects.is_empty() {
                return self.report(status::DELETION_COMPLETED).await;
            }
            if !std::mem::replace(&mut reported, true) {
                self.report(status::DELETION_IN_PROGRESS).await?;
            }
            objects.retain(|object| !object.terminating);
            // The objects are older than this read, so they cannot be those of a new definition of the same name.
            if !objects.is_empty() && self.current().await?.is_none() {
                return Ok(());
            }
            for batch in objects.chunks(CONCURRENCY) {
                try_join_all(batch.iter().map(|object| delete(storage, &res, object)).collect::<Vec<_>>()).await?;
            }
            while cacher.end_cursor() == cursor && changes.changed().await.is_ok() {}
        }
    }

    /// Reads the definition from the store, unless it is gone.
    async fn current(&self) -> Result<Option<Arc<Stored>>, ApiError> {
        let found = self.definitions.storage.get(self.definitions.resource()?, "", &self.name).await?;
        Ok(found.filter(|crd| crd.uid() == self.uid))
    }

    /// Sets the condition Terminating. If that is false, also removes the finalizer, and with the last one the object.
    async fn report(&self, condition: Condition<'_>) -> Result<(), ApiError> {
        let storage = &self.definitions.storage;
        let res = self.definitions.resource()?;
        while let Some(stored) = self.current().await? {
            let mut crd = Outline::parse(&stored.json()).object;
            let done = condition.status == "False";
            let kept = |name: &&str| !done || *name != status::FINALIZER;
            let before = meta::finalizers(&crd);
            let finalizers: Vec<String> = before.iter().copied().filter(kept).map(Into::into).collect();
            let released = finalizers.len() < before.len();
            if !meta::set_condition(&mut crd, condition, &time::now_rfc3339()) && !released {
                break;
            }
            if finalizers.is_empty() {
                storage.remove(res, &stored).await?;
            } else {
                let mut new = stored.object();
                (new["status"], new["metadata"]["finalizers"]) = (crd["status"].take(), finalizers.into());
                storage.swap(res, new, stored.revision).await?;
            }
        }
        Ok(())
    }
}

/// Removes an object, or marks it if it has finalizers. After a conflict, the other write starts the next round.
async fn delete(storage: &Storage, res: &Resource, stored: &Stored) -> Result<(), ApiError> {
    let mut object = stored.object();
    if meta::finalizers(&object).is_empty() {
        return storage.remove(res, stored).await.map(drop);
    }
    generic::mark_deleted(&mut object, 0, &time::now_rfc3339());
    storage.swap(res, object, stored.revision).await.map(drop)
}
