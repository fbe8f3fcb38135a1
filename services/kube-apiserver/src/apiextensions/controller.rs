//! Writes the status of definitions, and starts the finalizer for deleted ones.

use super::{Definitions, Entry, finalizer};
use crate::cache_controller::for_caches;
use api_resources::custom::Outline;
use api_resources::errors::ApiError;
use controller::{Action, All};
use daemon::{Failure, task};
use std::collections::HashMap;
use std::sync::Arc;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The running finalizers by the UID of their definition. Dropping one ends it.
type Finalizers = HashMap<String, DropGuard>;

/// Reconciles on every change of a definition, until shutdown.
pub async fn run(definitions: Arc<Definitions>, shutdown: daemon::Shutdown) {
    let Ok(resource) = definitions.resource() else { return };
    let caches = [definitions.storage.cache(resource)];
    let finalizers = tokio::sync::Mutex::new(Finalizers::new());
    let reconcile_all = async |All| {
        reconcile(&definitions, &mut *finalizers.lock().await).await.map_err(Failure::from)?;
        Ok(Action::AwaitChange)
    };
    tokio::select! {
        () = shutdown.wait() => {}
        () = async { for_caches("crd_naming_condition_controller", &caches).await.run(reconcile_all).await } => {}
    }
}

/// Makes at most one write in each group, whose event starts the next round.
///
/// Names go to the definition that asked first. Servers that have seen different amounts of the history therefore agree
/// on the next write of a group, and no two definitions get the same name.
async fn reconcile(definitions: &Arc<Definitions>, finalizers: &mut Finalizers) -> Result<(), ApiError> {
    definitions.refresh().await?;
    let mut entries: Vec<Arc<Entry>> = definitions.entries.lock().values().cloned().collect();
    follow_deletions(definitions, &entries, finalizers);
    entries.sort_unstable_by(|a, b| (&a.group, a.stored.revision).cmp(&(&b.group, b.stored.revision)));
    let groups = entries.chunk_by(|a, b| a.group == b.group).filter(|group| group.iter().any(|entry| !entry.settled));
    let writes: Vec<_> = groups.map(|group| update_first(definitions, group)).collect();
    futures_util::future::join_all(writes).await.into_iter().collect()
}

/// Updates the first definition of a group whose status is out of date.
async fn update_first(definitions: &Definitions, group: &[Arc<Entry>]) -> Result<(), ApiError> {
    for entry in group.iter().filter(|entry| !entry.settled) {
        let others = group.iter().filter(|other| !Arc::ptr_eq(other, entry));
        let taken: Vec<_> = others.flat_map(|other| &other.claims).collect();
        let Some(status) = definitions.next_status(Outline::parse(&entry.stored.json()).object, &taken) else {
            continue;
        };
        let mut crd = entry.stored.object();
        crd["status"] = status;
        // A conflict needs no retry, since the other write has an event too.
        return definitions.storage.swap(definitions.resource()?, crd, entry.stored.revision).await.map(drop);
    }
    Ok(())
}

fn follow_deletions(definitions: &Arc<Definitions>, entries: &[Arc<Entry>], finalizers: &mut Finalizers) {
    let mut previous = std::mem::take(finalizers);
    for entry in entries.iter().filter(|entry| entry.finalizing) {
        let uid = entry.stored.uid();
        let running = previous.remove(&uid).unwrap_or_else(|| {
            let token = CancellationToken::new();
            let finalizer = finalizer::run(definitions.clone(), entry.stored.name.clone(), uid.clone());
            tokio::spawn(task::finite("CRD finalizer", token.clone().run_until_cancelled_owned(finalizer)));
            token.drop_guard()
        });
        finalizers.insert(uid, running);
    }
}
