//! namespace-controller: deletes the content of terminating namespaces, pods first, and then finalizes them.

mod plan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{meta, tree};
use client::resource::{NAMESPACES, PODS};
use client::{Client, DeleteParams, ListParams, Resource};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use daemon::task;
use jiff::Timestamp;
use serde_json::Value;

use crate::context::Context;
use crate::discovery::Discovered;
use crate::handlers;
use crate::resources::Resources;

pub use plan::is_active;
use plan::{DeletionResult, Remaining};

/// Recheck interval for resources that cannot be watched. Other deletions trigger a sync directly.
const UNWATCHED_RECHECK: Duration = Duration::from_secs(15);

struct Reconciler {
    client: Client,
    namespaces: Informer,
    resources: Arc<Resources>,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_namespace_syncs);
    context.resources.start().await;
    let reconciler = Arc::new(Reconciler {
        namespaces: context.informers.get(NAMESPACES),
        client: context.client,
        resources: context.resources,
    });
    reconciler.namespaces.synced().await;
    let queue: WorkQueue<String> = WorkQueue::new();
    let to = queue.clone();
    handlers::on_change(&reconciler.namespaces, move |change| {
        if plan::needs_finalization(change.object()) && matches!(change, Change::Applied { .. }) {
            to.add(meta::name(change.object()).to_owned());
        }
    });
    // Any deleted object can be the last one in a terminating namespace.
    let mut removals = reconciler.resources.subscribe();
    let namespaces = reconciler.namespaces.clone();
    let to = queue.clone();
    tokio::spawn(task::lasting("namespace content", async move {
        while let Some((_, change)) = removals.recv().await {
            let Change::Deleted(object) = change else { continue };
            let name = meta::namespace(&object);
            if !name.is_empty() && namespaces.get("", name).is_some_and(|ns| plan::needs_finalization(&ns)) {
                to.add(name.to_owned());
            }
        }
    }));
    Controller::with_queue("namespace", queue).workers(workers).run(|name| sync(&reconciler, name)).await;
}

async fn sync(reconciler: &Reconciler, name: String) -> Result<Action, Error> {
    let Some(namespace) = ignore_not_found(reconciler.client.get(NAMESPACES, None, &name).await)? else {
        return Ok(Action::AwaitChange);
    };
    if !plan::needs_finalization(&namespace) {
        return Ok(Action::AwaitChange);
    }
    let found = reconciler.delete_content(&name).await?;
    let mut current = namespace;
    if let Some(status) = plan::status(&current, &found, Timestamp::now()) {
        current["status"] = status;
        current = reconciler.client.update_sub(NAMESPACES, None, &name, "status", &current).await?;
    }
    // Resources that could not be discovered or listed can still have objects.
    if !found.is_complete() {
        return Err(Error::Object([found.undiscovered, found.failures].concat().join("; ")));
    }
    if !found.remaining.is_empty() {
        return Ok(Action::Requeue(UNWATCHED_RECHECK));
    }
    let released = plan::finalized(&current);
    ignore_not_found(reconciler.client.update_sub(NAMESPACES, None, &name, "finalize", &released).await)?;
    Ok(Action::AwaitChange)
}

impl Reconciler {
    /// Deletes the content and reports what remains. Other resources wait until all pods are gone, because pods can
    /// need them to shut down.
    async fn delete_content(&self, namespace: &str) -> Result<DeletionResult, Error> {
        let discovery = self.resources.refresh().await?;
        let undiscovered = discovery.failures.iter().map(|(path, reason)| format!("{path}: {reason}")).collect();
        let mut found = DeletionResult { undiscovered, ..DeletionResult::default() };
        self.delete_resource(PODS, true, namespace, &mut found).await;
        if !found.is_clean() {
            return Ok(found);
        }
        let deletable = |d: &&Discovered| {
            d.resource.namespaced && d.can(&["list", "delete"]) && (d.resource.group, d.resource.plural) != ("", "pods")
        };
        for kind in discovery.resources.iter().filter(deletable) {
            self.delete_resource(kind.resource, kind.can(&["deletecollection"]), namespace, &mut found).await;
        }
        Ok(found)
    }

    async fn delete_resource(
        &self,
        resource: Resource<'static>,
        delete_collection: bool,
        namespace: &str,
        found: &mut DeletionResult,
    ) {
        match self.delete_all(resource, delete_collection, namespace).await {
            Ok(remaining) if remaining.count == 0 => {}
            Ok(remaining) => {
                found.remaining.insert((resource.plural.to_owned(), resource.group.to_owned()), remaining);
            }
            Err(error) => found.failures.push(format!("{}: {error}", resource.plural)),
        }
    }

    async fn delete_all(
        &self,
        resource: Resource<'_>,
        delete_collection: bool,
        namespace: &str,
    ) -> Result<Remaining, client::Error> {
        let present = self.list(resource, namespace).await?;
        if present.is_empty() {
            return Ok(Remaining::default());
        }
        let background = DeleteParams { propagation_policy: Some("Background".to_owned()), ..DeleteParams::default() };
        if delete_collection {
            self.client.delete_collection(resource, Some(namespace), "", &background).await?;
        } else {
            for object in present.iter().filter(|o| meta::deletion_timestamp(o).is_none()) {
                let deleted = self.client.delete(resource, Some(namespace), meta::name(object), &background).await;
                ignore_not_found(deleted)?;
            }
        }
        let left = self.list(resource, namespace).await?;
        let mut finalizers = BTreeMap::new();
        for finalizer in left.iter().flat_map(|o| tree::items(o, &["metadata", "finalizers"])).filter_map(Value::as_str)
        {
            *finalizers.entry(finalizer.to_owned()).or_default() += 1;
        }
        Ok(Remaining { count: left.len(), finalizers })
    }

    async fn list(&self, resource: Resource<'_>, namespace: &str) -> Result<Vec<Value>, client::Error> {
        Ok(self.client.list(resource, Some(namespace), &ListParams::default()).await?.items)
    }
}
