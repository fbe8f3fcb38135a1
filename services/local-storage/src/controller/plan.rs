//! The plan of one reconciliation: what it has read from the caches, and the writes and Events that it asks for.
//!
//! A *decision* is a pure function that reconciles one object, and reads and writes only through a [`Plan`]. A separate
//! *executor* then carries out the plan.
//!
//! The caches may be out of date, so the plan records each read. The executor confirms the reads with the API server
//! before it makes any write, and reconciles the object again when something that was read changes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_types::{Meta as _, Object, Resource};
use controller::{Informer, ObjectRef};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Value, json};

use super::SnapshotController;
use super::caches::Caches;
use super::dependencies::{Dependency, ObjectKey};
use super::indexes;
use super::kinds::{Cached, Claim, UnscheduledPod};
use super::nfs::{NfsDirectory, Operation};
use super::replace::Successor;

/// A warning is recorded again at this interval, because the API server deletes Events after an hour.
const WARNING_INTERVAL: Duration = Duration::from_secs(30 * 60);

/// A result of a read that the API server must confirm before any write is made.
#[derive(Debug)]
pub enum Precondition {
    /// The object has this resource version, or does not exist if that is `None`.
    Version(ObjectKey, Option<String>),
    /// The resource has exactly this many objects.
    Count(Resource<'static>, usize),
    /// The unscheduled pods that use the claim are exactly those with these UIDs.
    PodsUsing { claim: ObjectKey, uids: BTreeSet<String> },
}

#[derive(Debug)]
pub enum Write {
    Create(Resource<'static>, Value),
    /// Applies a JSON merge patch, which contains the resource version that the object must still have.
    Patch {
        object: ObjectKey,
        subresource: Option<&'static str>,
        patch: Value,
    },
    /// Deletes an object, which must still have this UID and resource version.
    Delete {
        object: ObjectKey,
        uid: String,
        version: String,
    },
    /// Saves the PersistentVolume that will replace the current one when a volume is moved or restored.
    SaveSuccessor(Successor),
    Nfs(NfsDirectory, Operation),
}

#[derive(Debug)]
pub struct Event {
    /// The type and identity of the object that the Event is about.
    pub subject: Value,
    /// `Normal` or `Warning`.
    pub kind: &'static str,
    pub reason: &'static str,
    pub message: String,
}

/// Why a plan is based on incomplete caches and must be discarded.
#[derive(Debug)]
pub enum Incomplete {
    /// A cache has not received its initial list yet.
    NotSynced,
    /// An object that may matter exists, but could not be deserialized. The text names it and the error.
    Unreadable(String),
}

pub struct Plan<'a> {
    caches: &'a Caches,
    pub now: Timestamp,
    pub snapshot_controller: SnapshotController,
    /// False in a restore drill, which must leave the shares of production alone.
    pub may_use_nfs: bool,
    /// The reads whose change causes another reconciliation.
    pub dependencies: Vec<Dependency>,
    pub preconditions: Vec<Precondition>,
    pub incomplete: Option<Incomplete>,
    /// The writes are made in order, until one fails.
    pub writes: Vec<Write>,
    /// The Events are recorded if all writes succeed.
    pub events: Vec<Event>,
    /// The Event that is recorded if a write fails. The error becomes its message.
    pub failure_event: Option<Event>,
    pub requeue: Option<Duration>,
}

/// Reading from the caches.
impl<'a> Plan<'a> {
    pub fn new(caches: &'a Caches, now: Timestamp, snapshot_controller: SnapshotController) -> Self {
        Plan {
            caches,
            now,
            snapshot_controller,
            may_use_nfs: true,
            dependencies: Vec::new(),
            preconditions: Vec::new(),
            incomplete: None,
            writes: Vec::new(),
            events: Vec::new(),
            failure_event: None,
            requeue: None,
        }
    }

    /// Reads one object. `namespace` is empty for cluster-scoped kinds. An empty `name` finds nothing.
    pub fn get<T: Cached>(&mut self, namespace: &str, name: &str) -> Option<Arc<T>> {
        if name.is_empty() {
            return None;
        }
        let object = self.untracked::<T>().iter().find_map(|informer| informer.get(namespace, name));
        if object.is_none() {
            self.require_readable::<T>(|object| object.namespace == namespace && object.name == name);
        }
        let version = object.as_ref().map(|object| object.resource_version().to_owned());
        self.record_read(ObjectKey::new(T::RESOURCE, namespace, name), version);
        object
    }

    /// Reads the objects that have an index key, sorted by name. All such objects must be in `namespace`.
    ///
    /// The API server confirms the objects that were found, but it cannot confirm that there are no others.
    pub fn by_index<T: Cached>(&mut self, namespace: &str, key: &str) -> Vec<Arc<T>> {
        self.dependencies.push(Dependency::Index(T::RESOURCE, key.to_owned()));
        // An unreadable object is in no index, although it might belong under this key.
        self.require_readable::<T>(|object| object.namespace == namespace);
        let mut objects: Vec<Arc<T>> = self.untracked::<T>().iter().flat_map(|cache| cache.by_index(key)).collect();
        objects.sort_by(|left, right| left.name().cmp(right.name()));
        self.record_reads(&objects);
        objects
    }

    /// Counts the objects that have an index key, in constant time. The count is not confirmed.
    pub fn count_by_index<T: Cached>(&mut self, key: &str) -> usize {
        self.dependencies.push(Dependency::Index(T::RESOURCE, key.to_owned()));
        self.untracked::<T>().iter().map(|informer| informer.count_by_index(key)).sum()
    }

    /// Reads all objects of a kind that has few of them, such as classes. The list is not confirmed.
    pub fn list<T: Cached>(&mut self) -> Vec<Arc<T>> {
        self.dependencies.push(Dependency::Collection(T::RESOURCE));
        self.untracked::<T>().iter().flat_map(Informer::iter).collect()
    }

    /// Like [`Plan::list`], but the API server must confirm each object, and that there are no others.
    pub fn list_confirmed<T: Cached>(&mut self) -> Vec<Arc<T>> {
        let objects = self.list::<T>();
        self.record_reads(&objects);
        self.preconditions.push(Precondition::Count(T::RESOURCE, objects.len()));
        objects
    }

    /// Reads the unscheduled pods that use a claim, sorted by name. The API server must confirm that there are no
    /// others, because the scheduler's choice of a node can reach the caches before the pod that caused it.
    pub fn unscheduled_pods_using(&mut self, claim: &Claim) -> Vec<Arc<UnscheduledPod>> {
        let key = indexes::pods_using(claim.namespace(), claim.name());
        let informers = self.untracked::<UnscheduledPod>();
        let mut pods: Vec<Arc<UnscheduledPod>> = informers.iter().flat_map(|cache| cache.by_index(&key)).collect();
        pods.sort_by(|left, right| left.name().cmp(right.name()));
        self.dependencies.push(Dependency::Index(UnscheduledPod::RESOURCE, key));
        self.dependencies.extend(pods.iter().map(|pod| Dependency::Object(ObjectKey::of(pod.as_ref()))));
        let uids = pods.iter().map(|pod| pod.uid().to_owned()).collect();
        self.preconditions.push(Precondition::PodsUsing { claim: ObjectKey::of(claim), uids });
        pods
    }

    /// Returns the informers of a kind, for reads that are not recorded. Such reads are not confirmed, and changes
    /// cause no new decision, so the caller has to ask for one with [`Plan::requeue_after`].
    pub fn untracked<T: Cached>(&mut self) -> &'a [Informer<T>] {
        let informers = self.caches.informers::<T>();
        if informers.is_empty() || !informers.iter().all(Informer::is_synced) {
            self.incomplete = Some(Incomplete::NotSynced);
        }
        informers
    }

    /// Marks the plan as incomplete if an object for which `matters` returns true could not be deserialized.
    fn require_readable<T: Cached>(&mut self, matters: impl Fn(&ObjectRef) -> bool) {
        for (object, error) in self.caches.informers::<T>().iter().flat_map(Informer::unreadable) {
            if matters(&object) {
                let message = format!("{} {object} cannot be read: {error}", T::RESOURCE.kind);
                self.incomplete = Some(Incomplete::Unreadable(message));
            }
        }
    }

    fn record_reads<T: Object>(&mut self, objects: &[Arc<T>]) {
        for object in objects {
            self.record_read(ObjectKey::of(object.as_ref()), Some(object.resource_version().to_owned()));
        }
    }

    fn record_read(&mut self, key: ObjectKey, version: Option<String>) {
        self.dependencies.push(Dependency::Object(key.clone()));
        self.preconditions.push(Precondition::Version(key, version));
    }
}

/// Planning writes. A method that returns a bool returns true if it has planned a write, and false if none is needed.
impl Plan<'_> {
    pub fn create<T: Object>(&mut self, mut object: Value) {
        object["apiVersion"] = T::RESOURCE.api_version().into();
        object["kind"] = T::RESOURCE.kind.into();
        self.writes.push(Write::Create(T::RESOURCE, object));
    }

    /// Plans a JSON merge patch, unless the object has these values already. `T` must have all fields of the patch.
    pub fn patch<T: Object + Serialize>(&mut self, object: &T, patch: Value) -> bool {
        self.patch_subresource(object, None, patch)
    }

    pub fn patch_status<T: Object + Serialize>(&mut self, object: &T, status: Value) -> bool {
        self.patch_subresource(object, Some("status"), json!({"status": status}))
    }

    fn patch_subresource<T: Object + Serialize>(
        &mut self,
        object: &T,
        subresource: Option<&'static str>,
        mut patch: Value,
    ) -> bool {
        if is_applied(&json!(object), &patch) {
            return false;
        }
        patch["metadata"]["resourceVersion"] = object.resource_version().into();
        self.writes.push(Write::Patch { object: ObjectKey::of(object), subresource, patch });
        true
    }

    /// Does nothing for an object that is being deleted, because the API server would reject new finalizers.
    pub fn add_finalizers<T: Object + Serialize>(&mut self, object: &T, names: &[&str]) -> bool {
        let metadata = object.metadata();
        if metadata.is_terminating() || names.iter().all(|name| metadata.has_finalizer(name)) {
            return false;
        }
        let mut finalizers = finalizers_except(object, names);
        finalizers.extend(names);
        self.patch(object, json!({"metadata": {"finalizers": finalizers}}))
    }

    pub fn remove_finalizers<T: Object + Serialize>(&mut self, object: &T, names: &[&str]) -> bool {
        if !names.iter().any(|name| object.metadata().has_finalizer(name)) {
            return false;
        }
        self.patch(object, json!({"metadata": {"finalizers": finalizers_except(object, names)}}))
    }

    /// Plans to delete an object, unless it is being deleted already.
    pub fn delete<T: Object>(&mut self, object: &T) -> bool {
        if object.metadata().is_terminating() {
            return false;
        }
        self.writes.push(Write::Delete {
            object: ObjectKey::of(object),
            uid: object.uid().to_owned(),
            version: object.resource_version().to_owned(),
        });
        true
    }
}

/// Events and timers. The `subject` of an Event comes from [`Object::identity`].
impl Plan<'_> {
    pub fn inform(&mut self, subject: Value, reason: &'static str, message: String) {
        self.events.push(Event { subject, kind: "Normal", reason, message });
    }

    /// Records a warning, and asks for another decision in time to repeat it.
    pub fn warn(&mut self, subject: Value, reason: &'static str, message: String) {
        self.events.push(Event { subject, kind: "Warning", reason, message });
        self.requeue_after(WARNING_INTERVAL);
    }

    pub fn warn_on_failure(&mut self, subject: Value, reason: &'static str) {
        self.failure_event = Some(Event { subject, kind: "Warning", reason, message: String::new() });
    }

    /// Asks for another decision after `delay` at the latest.
    pub fn requeue_after(&mut self, delay: Duration) {
        self.requeue = Some(self.requeue.map_or(delay, |earlier| earlier.min(delay)));
    }

    /// Returns true if `duration` has passed since `start`, or if there is no start. Otherwise asks for another
    /// decision when the duration ends.
    pub fn has_elapsed(&mut self, duration: Duration, start: Option<Timestamp>) -> bool {
        let Some(start) = start else { return true };
        let elapsed = Duration::try_from(self.now.duration_since(start)).unwrap_or_default();
        if elapsed < duration {
            self.requeue_after(duration - elapsed);
            return false;
        }
        true
    }

    /// Returns true if claims have waited `timeout` for a node's report since the store reached `revision` by a
    /// restore. Otherwise asks for another decision at the end of that time.
    pub fn has_awaited_node(&mut self, node: &str, revision: u64, timeout: Duration) -> bool {
        self.has_elapsed(timeout, Some(self.caches.node_awaited_since(node, revision, self.now)))
    }
}

fn finalizers_except<'a>(object: &'a impl Object, names: &[&str]) -> Vec<&'a str> {
    object.metadata().finalizers.iter().map(String::as_str).filter(|finalizer| !names.contains(finalizer)).collect()
}

/// Returns true if a JSON merge patch would not change the object.
fn is_applied(object: &Value, patch: &Value) -> bool {
    match patch {
        Value::Object(fields) => fields.iter().all(|(name, value)| is_applied(&object[name], value)),
        other => object == other,
    }
}
