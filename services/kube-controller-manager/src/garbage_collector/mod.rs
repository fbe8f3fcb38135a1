//! garbage-collector-controller: deletes objects whose owners are gone, and implements orphan and foreground deletion.
//!
//! The graph can lag behind the informers. Before acting on the absence of dependents, the collector reads the informer
//! caches directly (see `Collector::observe`).

mod graph;
mod plan;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use client::{Client, DeleteParams, Patch, Resource};
use controller::{Action, Change, Controller, Error, WorkQueue, ignore_not_found};
use daemon::task;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tracing::{debug, info};

use crate::context::Context;
use crate::events::Events;
use crate::resources::Resources;

use graph::{FOREGROUND, Graph, Identity, Node, ORPHAN, Owner, Work};
use plan::{Decision, OwnerState};

/// As upstream, collection starts without a resource that cannot be listed, such as one with a dead conversion webhook.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// Recheck interval for an existing owner whose kind cannot be watched.
const UNWATCHED_OWNER_RECHECK: Duration = Duration::from_secs(60);

struct Collector {
    client: Client,
    events: Events,
    resources: Arc<Resources>,
    graph: Mutex<Graph>,
    queue: WorkQueue<Work>,
}

/// The result of reading an object from the server.
enum Lookup {
    Live(Value),
    /// The object does not exist or has another UID. The namespace is empty for a cluster-scoped kind.
    Missing(Identity),
    /// A cluster-scoped object refers to a namespaced owner, which cannot be resolved.
    Unresolvable,
}

impl fmt::Display for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Work::Delete(uid) => write!(f, "object {uid}"),
            Work::Orphan(uid) => write!(f, "orphans of {uid}"),
        }
    }
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_gc_syncs);
    context.resources.start().await;
    let collector = Arc::new(Collector {
        client: context.client,
        events: context.events,
        resources: context.resources,
        graph: Mutex::default(),
        queue: WorkQueue::new(),
    });
    let mut changes = collector.resources.subscribe();
    // Build the graph while the informers list, but start the workers only afterwards. Otherwise every owner that is
    // not listed yet would cost a request.
    let feeder = Arc::clone(&collector);
    tokio::spawn(task::lasting("ownership graph", async move {
        while let Some((_, change)) = changes.recv().await {
            let work = {
                let mut graph = feeder.graph.lock();
                match &change {
                    Change::Applied { new, .. } => graph.observe(new),
                    Change::Deleted(last) => graph.removed(meta::uid(last)),
                }
            };
            feeder.enqueue(work);
        }
    }));
    let deadline = tokio::time::Instant::now() + INITIAL_SYNC_TIMEOUT;
    for informer in collector.resources.watched() {
        if tokio::time::timeout_at(deadline, informer.synced()).await.is_err() {
            tracing::warn!("a resource has not synced; collecting garbage without it");
        }
        informer.iter().for_each(|object| collector.observe(&object));
    }
    info!("the initial sync has ended");
    Controller::with_queue("garbage_collector_attempt_to_delete", collector.queue.clone())
        .workers(workers)
        .run(|work| collector.process(work))
        .await;
}

impl Collector {
    fn enqueue(&self, work: Vec<Work>) {
        for item in work {
            self.queue.add(item);
        }
    }

    /// Adds a cached object whose notification may still be queued. Without this, an owner could lose its orphan
    /// finalizer before its dependents are known, and they would be deleted.
    fn observe(&self, object: &Value) {
        let work = {
            let mut graph = self.graph.lock();
            if graph.is_absent(&Identity::of(object)) { Vec::new() } else { graph.observe(object) }
        };
        self.enqueue(work);
    }

    fn missing(&self, identity: &Identity) {
        let work = self.graph.lock().missing(identity);
        self.enqueue(work);
    }

    async fn process(&self, work: Work) -> Result<Action, Error> {
        match work {
            Work::Delete(uid) => self.attempt_to_delete(&uid).await,
            Work::Orphan(uid) => self.attempt_to_orphan(&uid).await,
        }
    }

    /// Maps a kind to its resource. An unknown kind is an error, so that nothing is deleted on its account.
    async fn resource(&self, api_version: &str, kind: &str) -> Result<Resource<'static>, Error> {
        let found = self.resources.of_kind(api_version, kind).await?;
        found.ok_or_else(|| Error::Object(format!("no resource serves {kind} in {api_version}")))
    }

    /// Reads an object from the server, bypassing the caches.
    async fn look_up(&self, identity: &Identity) -> Result<Lookup, Error> {
        let resource = self.resource(&identity.api_version, &identity.kind).await?;
        if resource.namespaced && identity.namespace.is_empty() {
            return Ok(Lookup::Unresolvable);
        }
        let found = self.client.get(resource, Some(&identity.namespace), &identity.name).await;
        Ok(match ignore_not_found(found)?.filter(|object| meta::uid(object) == &*identity.uid) {
            Some(live) => Lookup::Live(live),
            None if resource.namespaced => Lookup::Missing(identity.clone()),
            None => Lookup::Missing(identity.without_namespace()),
        })
    }

    /// Like `look_up`, but returns only an existing object.
    async fn live(&self, identity: &Identity) -> Result<Option<Value>, Error> {
        Ok(match self.look_up(identity).await? {
            Lookup::Live(live) => Some(live),
            Lookup::Missing(_) | Lookup::Unresolvable => None,
        })
    }

    async fn attempt_to_delete(&self, uid: &str) -> Result<Action, Error> {
        let Some(node) = self.graph.lock().node(uid).cloned() else { return Ok(Action::AwaitChange) };
        if node.seen && node.being_deleted && !node.deleting_dependents {
            return Ok(Action::AwaitChange);
        }
        // An object without owners that is not in foreground deletion needs no lookup.
        if node.seen && node.owners.is_empty() && !node.deleting_dependents {
            return Ok(Action::AwaitChange);
        }
        let live = match self.look_up(&node.identity).await? {
            Lookup::Live(live) => live,
            Lookup::Missing(identity) => {
                self.missing(&identity);
                return Ok(Action::AwaitChange);
            }
            Lookup::Unresolvable => return Ok(Action::AwaitChange),
        };
        if !node.seen {
            return Ok(Action::Requeue(UNWATCHED_OWNER_RECHECK));
        }
        if meta::deletion_timestamp(&live).is_some() {
            // If the graph has not observed the foreground deletion yet, it enqueues the object again when it does.
            return if node.deleting_dependents && graph::waits_for_dependents(&live) {
                self.finish_foreground(&node, &live).await
            } else {
                Ok(Action::AwaitChange)
            };
        }
        let mut states = Vec::new();
        for owner in graph::owners_of(&live) {
            let state = self.owner_state(&node.identity, &owner).await?;
            states.push((owner, state));
        }
        let decision = {
            let graph = self.graph.lock();
            plan::decide(&live, &states, &graph.dependents(uid))
        };
        self.apply(&node, &live, decision).await?;
        Ok(Action::AwaitChange)
    }

    async fn apply(&self, node: &Node, live: &Value, decision: Decision) -> Result<(), Error> {
        match decision {
            Decision::Keep => Ok(()),
            Decision::DropReferences(dead) => {
                debug!(object = %node.identity, "removing dangling owner references");
                self.patch(&node.identity, plan::without_owners(live, &dead)).await
            }
            Decision::Delete { policy, unblock } => {
                let mut version = live["metadata"]["resourceVersion"].as_str().map(str::to_owned);
                if unblock {
                    self.patch(&node.identity, plan::without_blocking(live)).await?;
                    version = None;
                }
                let resource = self.resource(&node.identity.api_version, &node.identity.kind).await?;
                let params = DeleteParams {
                    uid: Some(node.identity.uid.to_string()),
                    resource_version: version,
                    propagation_policy: Some(policy.to_owned()),
                    ..DeleteParams::default()
                };
                let Identity { namespace, name, .. } = &*node.identity;
                debug!(object = %node.identity, policy, "deleting object");
                ignore_not_found(self.client.delete(resource, Some(namespace), name, &params).await)?;
                Ok(())
            }
        }
    }

    /// Classifies an owner. The graph can prove that it exists, but only the server can prove that it does not.
    async fn owner_state(&self, dependent: &Identity, owner: &Owner) -> Result<OwnerState, Error> {
        let named = owner.identity(&dependent.namespace);
        let known = {
            let graph = self.graph.lock();
            if graph.is_absent(&named) {
                return Ok(OwnerState::Absent);
            }
            let seen = graph.node(&owner.uid).filter(|node| node.seen);
            seen.map(|node| (Arc::clone(&node.identity), node.deleting_dependents))
        };
        if let Some((identity, waits)) = known {
            if identity.matches_reference(&named) {
                return Ok(if waits { OwnerState::Waiting } else { OwnerState::Solid });
            }
            if !identity.namespace.is_empty() && identity.namespace != dependent.namespace {
                self.report_namespace(dependent, &named);
            }
        }
        Ok(match self.look_up(&named).await? {
            Lookup::Live(live) if graph::waits_for_dependents(&live) => OwnerState::Waiting,
            Lookup::Live(_) => OwnerState::Solid,
            Lookup::Missing(identity) => {
                self.graph.lock().mark_absent(Arc::new(identity));
                OwnerState::Absent
            }
            Lookup::Unresolvable => OwnerState::Unresolvable,
        })
    }

    /// Records a warning about a cross-namespace owner reference.
    fn report_namespace(&self, dependent: &Identity, owner: &Identity) {
        let Identity { api_version, kind, namespace, name, uid } = dependent;
        let object = json!({"apiVersion": &**api_version, "kind": &**kind,
                            "metadata": {"name": &**name, "namespace": &**namespace, "uid": &**uid}});
        let message = format!("ownerRef {owner} does not exist in namespace {namespace:?}");
        self.events.record(&object, "Warning", "OwnerRefInvalidNamespace", message);
    }

    /// Removes the foregroundDeletion finalizer if no dependent blocks it, or else enqueues the blocking dependents.
    async fn finish_foreground(&self, node: &Node, live: &Value) -> Result<Action, Error> {
        let blocking: Vec<Work> = {
            let graph = self.graph.lock();
            let dependents = graph.dependents(&node.identity.uid);
            let blocking = plan::blocking(&node.identity.uid, &dependents);
            if blocking.is_empty() {
                Vec::new()
            } else {
                blocking.iter().map(|n| Work::Delete(Arc::clone(&n.identity.uid))).collect()
            }
        };
        if blocking.is_empty() {
            self.patch(&node.identity, plan::without_finalizer(live, FOREGROUND)).await?;
            return Ok(Action::AwaitChange);
        }
        let waiting = |work: &Work| {
            let Work::Delete(uid) = work else { return false };
            self.graph.lock().node(uid).is_some_and(|n| n.deleting_dependents)
        };
        let work: Vec<Work> = blocking.into_iter().filter(|work| !waiting(work)).collect();
        self.enqueue(work);
        Ok(Action::AwaitChange)
    }

    async fn attempt_to_orphan(&self, uid: &str) -> Result<Action, Error> {
        for informer in self.resources.watched() {
            informer.by_owner_uid(uid).iter().for_each(|object| self.observe(object));
        }
        let (node, dependents) = {
            let graph = self.graph.lock();
            let Some(node) = graph.node(uid).cloned() else { return Ok(Action::AwaitChange) };
            (node, graph.dependents(uid).into_iter().map(|n| Arc::clone(&n.identity)).collect::<Vec<_>>())
        };
        for dependent in dependents {
            if let Some(live) = self.live(&dependent).await?
                && graph::owners_of(&live).iter().any(|owner| owner.uid == uid)
            {
                self.patch(&dependent, plan::without_owners(&live, &[uid.to_owned()])).await?;
            }
        }
        if let Some(live) = self.live(&node.identity).await?
            && graph::has_finalizer(&live, ORPHAN)
        {
            self.patch(&node.identity, plan::without_finalizer(&live, ORPHAN)).await?;
        }
        Ok(Action::AwaitChange)
    }

    async fn patch(&self, identity: &Identity, patch: Value) -> Result<(), Error> {
        let resource = self.resource(&identity.api_version, &identity.kind).await?;
        let namespace = Some(&*identity.namespace);
        let patched = self.client.patch(resource, namespace, &identity.name, None, &Patch::Merge(patch)).await;
        match ignore_not_found(patched)? {
            Some(_) => debug!(object = %identity, "patched object"),
            None => self.missing(identity),
        }
        Ok(())
    }
}
