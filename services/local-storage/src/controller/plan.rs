//! The record of one decision: the objects that it has read, and the writes and Events that follow from them. Pure.
//!
//! The reads say when to decide again, and what must still be true when the writes are made.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use client::Resource;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::nfs::Folder;

/// The objects of the cluster, perhaps out of date.
pub trait Cache: Sync {
    /// Returns false until it holds the first list, and while the resource has never been served.
    fn is_synced(&self, resource: Resource<'_>) -> bool;
    fn get(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Option<Arc<Value>>;
    /// Lists at least the objects that have this field with this value somewhere, or all without a field.
    fn list(&self, resource: Resource<'_>, field: Option<(&str, &str)>) -> Vec<Arc<Value>>;
}

/// An object that was read, or a whole resource if the name is empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Address {
    pub resource: Resource<'static>,
    pub namespace: String,
    pub name: String,
}

impl Address {
    pub fn new(resource: Resource<'static>, namespace: &str, name: &str) -> Self {
        Address { resource, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub fn of(resource: Resource<'static>, object: &Value) -> Self {
        Address::new(resource, meta::namespace(object), meta::name(object))
    }
}

/// Begins with the namespace, by which the queue takes turns.
impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.namespace, self.resource.plural, self.name)
    }
}

#[derive(Debug)]
pub enum Write {
    Create(Resource<'static>, Value),
    /// A merge patch, which names the resourceVersion that it was made for.
    Patch(Address, Option<&'static str>, Value),
    /// With the UID that the object must have.
    Delete(Address, String),
    MakeFolder(Folder),
    RemoveFolder(Folder),
}

#[derive(Debug)]
pub struct Event {
    pub object: Value,
    pub kind: &'static str,
    pub reason: &'static str,
    pub message: String,
}

pub struct Plan<'a> {
    cache: &'a dyn Cache,
    pub now: Timestamp,
    /// Whether to do the work of upstream's snapshot-controller.
    pub binds_snapshots: bool,
    /// Each with its resourceVersion, if the object exists.
    pub reads: Vec<(Address, Option<String>)>,
    /// A cache that was read is not synced, so the rest must be discarded.
    pub is_premature: bool,
    /// To be made in order, until one fails.
    pub writes: Vec<Write>,
    /// To be recorded if all writes succeed.
    pub events: Vec<Event>,
    /// The Event to record, with the error as its message, if a write fails.
    pub on_failure: Option<Event>,
    pub retry: Option<Duration>,
}

impl<'a> Plan<'a> {
    pub fn new(cache: &'a dyn Cache, now: Timestamp, binds_snapshots: bool) -> Self {
        let (reads, writes, events) = Default::default();
        Plan { cache, now, binds_snapshots, reads, is_premature: false, writes, events, on_failure: None, retry: None }
    }

    pub fn get(&mut self, resource: Resource<'static>, namespace: &str, name: &str) -> Option<Arc<Value>> {
        if name.is_empty() {
            return None;
        }
        self.is_premature |= !self.cache.is_synced(resource);
        let object = self.cache.get(resource, namespace, name);
        let version = object.as_ref().map(|object| meta::resource_version(object).to_owned());
        self.reads.push((Address::new(resource, namespace, name), version));
        object
    }

    /// Lists a resource that seldom changes.
    pub fn list(&mut self, resource: Resource<'static>) -> Vec<Arc<Value>> {
        self.reads.push((Address::new(resource, "", ""), None));
        self.scan(resource, None)
    }

    /// Lists as [`Cache::list`] does. Changes lead to no new decision, so the caller asks for one with `retry`.
    pub fn scan(&mut self, resource: Resource<'static>, field: Option<(&str, &str)>) -> Vec<Arc<Value>> {
        self.is_premature |= !self.cache.is_synced(resource);
        self.cache.list(resource, field)
    }

    /// Scans for objects, and reads them, so that their changes count. Others that come to match do not.
    pub fn find(
        &mut self,
        resource: Resource<'static>,
        field: (&str, &str),
        matches: impl Fn(&Value) -> bool,
    ) -> Vec<Arc<Value>> {
        let mut found = self.scan(resource, Some(field));
        found.retain(|object| matches(object));
        let version = |object: &Value| Some(meta::resource_version(object).to_owned());
        self.reads.extend(found.iter().map(|object| (Address::of(resource, object), version(object))));
        found
    }

    pub fn create(&mut self, resource: Resource<'static>, mut object: Value) {
        object["apiVersion"] = resource.api_version().into();
        object["kind"] = resource.kind.into();
        self.writes.push(Write::Create(resource, object));
    }

    /// Returns false, and plans nothing, if the patch would change nothing.
    pub fn patch(&mut self, resource: Resource<'static>, object: &Value, patch: Value) -> bool {
        self.patch_part(resource, object, None, patch)
    }

    pub fn patch_status(&mut self, resource: Resource<'static>, object: &Value, status: Value) -> bool {
        self.patch_part(resource, object, Some("status"), json!({"status": status}))
    }

    fn patch_part(
        &mut self,
        of: Resource<'static>,
        object: &Value,
        part: Option<&'static str>,
        mut patch: Value,
    ) -> bool {
        let changes = !is_applied(object, &patch);
        if changes {
            patch["metadata"]["resourceVersion"] = meta::resource_version(object).into();
            self.writes.push(Write::Patch(Address::of(of, object), part, patch));
        }
        changes
    }

    /// Adds or removes finalizers, as [`Plan::patch`] does. An object that is being deleted takes no new ones.
    pub fn finalize(&mut self, resource: Resource<'static>, object: &Value, names: &[&str], is_set: bool) -> bool {
        let mut all = meta::finalizers(object);
        if names.iter().all(|name| all.contains(name) == is_set) || (is_set && is_deleted(object)) {
            return false;
        }
        all.retain(|name| !names.contains(name));
        all.extend(names.iter().filter(|_| is_set));
        self.patch(resource, object, json!({"metadata": {"finalizers": all}}))
    }

    /// Returns false if the object is being deleted already.
    pub fn delete(&mut self, resource: Resource<'static>, object: &Value) -> bool {
        if !is_deleted(object) {
            self.writes.push(Write::Delete(Address::of(resource, object), meta::uid(object).to_owned()));
        }
        !is_deleted(object)
    }

    pub fn note(&mut self, object: &Value, reason: &'static str, message: String) {
        self.events.push(Event { object: object.clone(), kind: "Normal", reason, message });
    }

    /// Records a warning, and repeats it before the API server forgets it.
    pub fn warn(&mut self, object: &Value, reason: &'static str, message: String) {
        self.events.push(Event { object: object.clone(), kind: "Warning", reason, message });
        self.retry_after(Duration::from_secs(30 * 60));
    }

    pub fn warn_on_failure(&mut self, object: &Value, reason: &'static str) {
        self.on_failure = Some(Event { object: object.clone(), kind: "Warning", reason, message: String::new() });
    }

    pub fn retry_after(&mut self, delay: Duration) {
        self.retry = Some(self.retry.map_or(delay, |other| other.min(delay)));
    }

    /// Returns true if a time in RFC 3339 is at least `age` ago. Otherwise asks for a decision when it is.
    pub fn is_older(&mut self, time: &str, age: Duration) -> bool {
        let Ok(time) = time.parse::<Timestamp>() else { return true };
        let left = age.saturating_sub(Duration::try_from(self.now.duration_since(time)).unwrap_or_default());
        if !left.is_zero() {
            self.retry_after(left);
        }
        left.is_zero()
    }
}

pub fn is_deleted(object: &Value) -> bool {
    meta::deletion_timestamp(object).is_some()
}

fn is_applied(object: &Value, patch: &Value) -> bool {
    match patch {
        Value::Object(fields) => fields.iter().all(|(name, value)| is_applied(&object[name], value)),
        other => object == other,
    }
}
