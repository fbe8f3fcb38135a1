//! Runs the controller's *decisions*, and carries out their plans. A decision is a pure function that reads the caches
//! for one object, and records the writes that it wants in a [`Plan`].
//!
//! An object is reconciled when it changes, and when any of its *dependencies* changes. These are the objects, lists
//! and index entries that its last decision has read. Writes may destroy data, so they are made only after the API
//! server has confirmed what the decision read from the caches.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use api_types::{Object as _, Resource};
use apimachinery::meta;
use client::{Client, DeleteParams, EventQueue, EventRecorder, ListParams, Patch};
use controller::{Action, Change, Controller, Error, InformerBuilder, ignore_not_found};
use daemon::Failure;
use daemon::backoff::Backoff;
use futures_util::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use super::caches::Caches;
use super::dependencies::{Dependencies, Dependency, ObjectKey};
use super::kinds::{Cached, UnscheduledPod};
use super::plan::{Event, Incomplete, Plan, Precondition, Write};
use super::{NfsAccess, SnapshotController};
use crate::NAME;

const WORKERS: usize = 8;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(30));
/// The delay before a patch that had no effect is tried again.
const PRUNED_RETRY: Duration = Duration::from_secs(10);

/// The outcome of a write that the API server has accepted.
enum Effect {
    Complete,
    /// The API server has pruned the fields of a patch, so the object is unchanged and no watch event will follow. This
    /// happens during an upgrade, while the CustomResourceDefinition still lacks those fields.
    Pruned,
}

/// Reads the object with this key from its cache, and decides about it if it exists.
type Decide = Box<dyn Fn(&mut Plan<'_>, &ObjectKey) + Send + Sync>;

/// Collects the informers and the decision functions, and then runs them as one controller.
pub struct Executor {
    controller: Controller<'static, Arc<ObjectKey>>,
    reconciler: Reconciler,
}

struct Reconciler {
    client: Client,
    snapshot_controller: SnapshotController,
    nfs_access: NfsAccess,
    caches: Caches,
    decisions: HashMap<Resource<'static>, Decide>,
    dependencies: Arc<Mutex<Dependencies>>,
    recorder: EventRecorder,
    events: EventQueue,
}

impl Executor {
    pub fn new(client: &Client, snapshot_controller: SnapshotController, nfs_access: NfsAccess) -> Self {
        Executor {
            controller: Controller::new(NAME).workers(WORKERS).backoff(BACKOFF),
            reconciler: Reconciler {
                client: client.clone(),
                snapshot_controller,
                nfs_access,
                caches: Caches::default(),
                decisions: HashMap::new(),
                dependencies: Arc::default(),
                recorder: EventRecorder::new(client.clone(), NAME, None),
                events: EventQueue::start(),
            },
        }
    }

    /// Starts an informer whose objects are reconciled by `decide`.
    pub fn reconciles<T: Cached>(
        mut self,
        informer: InformerBuilder<T>,
        decide: impl Fn(&mut Plan<'_>, &T) + Send + Sync + 'static,
    ) -> Self {
        let decide: Decide = Box::new(move |plan, key| {
            if let Some(object) = plan.get::<T>(&key.namespace, &key.name) {
                decide(plan, &object);
            }
        });
        self.reconciler.decisions.insert(T::RESOURCE, decide);
        self.reads(informer)
    }

    /// Starts an informer whose objects decisions can read.
    pub fn reads<T: Cached>(mut self, informer: InformerBuilder<T>) -> Self {
        let informer = informer.trim(T::trim).index(T::index_keys).start();
        let dependencies = Arc::clone(&self.reconciler.dependencies);
        let is_reconciled = self.reconciler.decisions.contains_key(&T::RESOURCE);
        // The workers do not wait for the caches to sync, since some resources may never be served. Instead, a plan is
        // discarded if it has read a cache that is not synced.
        self.controller = self.controller.watches_optional(&informer, move |change| {
            if change.old().is_some_and(|old| !change.object().is_relevant_update(old)) {
                return Vec::new();
            }
            let mut keys = dependencies.lock().dependents_of(&changed_dependencies(change));
            if is_reconciled {
                keys.push(Arc::new(ObjectKey::of(change.object().as_ref())));
            }
            keys
        });
        self.reconciler.caches.add(informer);
        self
    }

    /// Runs until the future is dropped.
    pub async fn run(self) {
        let Executor { controller, reconciler } = self;
        controller.run(|key| reconciler.reconcile(key)).await;
    }
}

/// Lists what a change affects: the object, its collection, and the index keys that the object has gained or lost.
fn changed_dependencies<T: Cached>(change: &Change<T>) -> Vec<Dependency> {
    let object = change.object().as_ref();
    let mut changed = vec![Dependency::Object(ObjectKey::of(object)), Dependency::Collection(T::RESOURCE)];
    let old_keys = change.old().map(|old| old.index_keys()).unwrap_or_default();
    let new_keys = object.index_keys();
    for key in old_keys.iter().chain(&new_keys) {
        if old_keys.contains(key) != new_keys.contains(key) {
            changed.push(Dependency::Index(T::RESOURCE, key.clone()));
        }
    }
    changed
}

impl Reconciler {
    async fn reconcile(&self, key: Arc<ObjectKey>) -> Result<Action, Error> {
        let now = Timestamp::try_from(daemon::clock::now()).map_err(Failure::from)?;
        let mut plan = Plan::new(&self.caches, now, self.snapshot_controller);
        plan.may_use_nfs = self.nfs_access != NfsAccess::Forbidden;
        if let Some(decide) = self.decisions.get(&key.resource) {
            decide(&mut plan, &key);
        }
        // No change can be missed between the decision and this line: changes are handled in this same task, and
        // nothing is awaited in between.
        self.dependencies.lock().replace(&key, &plan.dependencies);
        match plan.incomplete.take() {
            Some(Incomplete::NotSynced) => return Err(Error::StaleCache),
            Some(Incomplete::Unreadable(message)) => return Err(Error::Object(message)),
            None => {}
        }
        let outcome = self.apply(&plan).await;
        if matches!(outcome, Ok(Effect::Pruned)) {
            plan.requeue_after(PRUNED_RETRY);
        }
        if let Err(error) = outcome {
            // A conflict only means that the cache was out of date, so it is retried without an Event.
            if let Some(event) = &plan.failure_event
                && !error.is_conflict()
            {
                self.record(event, daemon::chain(&error));
            }
            return Err(error);
        }
        for event in &plan.events {
            self.record(event, event.message.clone());
        }
        Ok(plan.requeue.map_or(Action::AwaitChange, Action::Requeue))
    }

    /// Confirms the reads of a plan, and then makes its writes.
    async fn apply(&self, plan: &Plan<'_>) -> Result<Effect, Error> {
        let mut effect = Effect::Complete;
        if plan.writes.is_empty() {
            return Ok(effect);
        }
        for holds in join_all(plan.preconditions.iter().map(|precondition| self.holds(precondition))).await {
            if !holds? {
                return Err(Error::StaleCache);
            }
        }
        for write in &plan.writes {
            match self.write(write).await {
                Err(Error::Client(error)) if error.is_not_found() => return Err(Error::StaleCache),
                Err(error) => return Err(error),
                Ok(Effect::Pruned) => effect = Effect::Pruned,
                Ok(Effect::Complete) => {}
            }
        }
        Ok(effect)
    }

    /// Asks the API server whether what the decision has read from a cache is still true.
    async fn holds(&self, precondition: &Precondition) -> Result<bool, client::Error> {
        match precondition {
            Precondition::Version(key, version) => {
                let object = self.fetch(key).await?;
                Ok(object.as_ref().map(meta::resource_version) == version.as_deref())
            }
            Precondition::Count(resource, count) => {
                let list = ignore_not_found(self.client.list(*resource, None, &ListParams::default()).await)?;
                Ok(list.map_or(0, |list| list.items.len()) == *count)
            }
            Precondition::PodsUsing { claim, uids } => Ok(self.fetch_pods_using(claim).await? == *uids),
        }
    }

    /// Returns the UIDs of the unscheduled pods that use a claim.
    async fn fetch_pods_using(&self, claim: &ObjectKey) -> Result<BTreeSet<String>, client::Error> {
        let params = ListParams { field_selector: UnscheduledPod::SELECTOR.to_owned(), ..ListParams::default() };
        let list = self.client.list(UnscheduledPod::RESOURCE, Some(&claim.namespace), &params).await?;
        let mut uids = BTreeSet::new();
        for item in &list.items {
            // The informer leaves out a pod that it cannot read, so it must be left out here too.
            if let Ok(pod) = client::nulls::from_value::<UnscheduledPod>(item)
                && pod.claim_names().contains(&claim.name)
            {
                uids.insert(pod.metadata.uid);
            }
        }
        Ok(uids)
    }

    async fn write(&self, write: &Write) -> Result<Effect, Error> {
        match write {
            Write::Create(resource, object) => {
                self.client.create(*resource, Some(meta::namespace(object)), object).await?;
            }
            Write::Patch { object, subresource, patch } => {
                return Ok(self.patch(object, *subresource, patch.clone()).await?);
            }
            Write::Delete { object, uid, version } => {
                let params = DeleteParams {
                    uid: Some(uid.clone()),
                    resource_version: Some(version.clone()),
                    ..DeleteParams::default()
                };
                self.client.delete(object.resource, Some(&object.namespace), &object.name, &params).await?;
            }
            Write::SaveSuccessor(successor) => {
                // A successor is the PersistentVolume that will replace the current one after a move or a restore.
                // Build the patch for the LocalVolume from the PersistentVolume as the API server has it now.
                let volume = self.fetch(&successor.persistent_volume).await?;
                let patch = volume.and_then(|volume| successor.patch(&volume)).ok_or(Error::StaleCache)?;
                self.patch(&successor.local_volume, None, patch).await?;
            }
            Write::Nfs(directory, operation) => match self.nfs_access {
                NfsAccess::Allowed { trash_retention } => directory.apply(operation, trash_retention).await?,
                NfsAccess::Forbidden => return Err(Error::Object("a restore drill does not use NFS".to_owned())),
            },
        }
        Ok(Effect::Complete)
    }

    async fn fetch(&self, key: &ObjectKey) -> Result<Option<Value>, client::Error> {
        ignore_not_found(self.client.get(key.resource, Some(&key.namespace), &key.name).await)
    }

    async fn patch(&self, key: &ObjectKey, subresource: Option<&str>, patch: Value) -> Result<Effect, client::Error> {
        let version = meta::resource_version(&patch).to_owned();
        let patched =
            self.client.patch(key.resource, Some(&key.namespace), &key.name, subresource, &Patch::Merge(patch)).await?;
        // An object that loses its last finalizer is removed without getting a new version.
        let is_unchanged = meta::resource_version(&patched) == version && meta::deletion_timestamp(&patched).is_none();
        Ok(if is_unchanged { Effect::Pruned } else { Effect::Complete })
    }

    fn record(&self, event: &Event, message: String) {
        self.events.note(&self.recorder, &event.subject, event.kind, event.reason, message);
    }
}
