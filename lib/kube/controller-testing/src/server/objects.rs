//! The objects of the simulated cluster, and the rules by which they are created, updated and deleted.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use api_types::{Meta as _, Object, Resource};
use apimachinery::{meta, time, tree};
use client::resource::{CUSTOMRESOURCEDEFINITIONS, EVENTS, LEASES};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::Instant;

use super::ApiError;
use super::kinds::Kind;

/// The metadata that only the API server sets.
const SERVER_METADATA: [&str; 5] = ["uid", "resourceVersion", "generation", "creationTimestamp", "deletionTimestamp"];

/// Names an object, or a collection if `name` is empty.
#[derive(Clone, Debug)]
pub(crate) struct ObjectKey {
    pub group: String,
    pub version: String,
    pub plural: String,
    pub namespace: String,
    pub name: String,
}

impl ObjectKey {
    pub fn new(resource: Resource<'_>, namespace: &str, name: &str) -> Self {
        ObjectKey {
            group: resource.group.to_owned(),
            version: resource.version.to_owned(),
            plural: resource.plural.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Converts a key of a [`Snapshot`]. The version stays empty, since storing an object does not need it.
    fn from_snapshot((resource, namespace, name): &(String, String, String)) -> Self {
        let (plural, group) = resource.split_once('.').unwrap_or_default();
        ObjectKey::new(Resource::new(group, "", plural, "", false), namespace, name)
    }

    /// Returns true for Leases and Events, which change all the time and do not indicate a controller's progress.
    pub fn is_background(&self) -> bool {
        self.plural == LEASES.plural || self.plural == EVENTS.plural
    }

    /// Returns the name of the resource as `PLURAL.GROUP`, which is also the name of its CustomResourceDefinition.
    fn resource(&self) -> String {
        format!("{}.{}", self.plural, self.group)
    }

    /// Returns the object's key in [`Collection::objects`].
    fn in_collection(&self) -> (String, String) {
        (self.namespace.clone(), self.name.clone())
    }
}

/// The part of an object that a write may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// The whole object, except for the status if the kind has a status subresource.
    Main,
    Status,
    /// The object including its status. Only the test itself can write both at once, not an API client.
    Everything,
}

/// One change of an object. `old` is `None` for a creation, and `new` is `None` for a removal.
#[derive(Clone)]
pub(super) struct LogEntry {
    pub revision: u64,
    pub time: Instant,
    pub old: Option<Arc<Value>>,
    pub new: Option<Arc<Value>>,
}

/// The objects of one resource.
#[derive(Default)]
pub(super) struct Collection {
    /// Keyed by namespace and name.
    pub objects: BTreeMap<(String, String), Arc<Value>>,
    /// All changes, in order. Watches read from it.
    pub log: Vec<LogEntry>,
    /// Signals a new entry in `log`.
    pub appended: watch::Sender<()>,
}

/// The state of the simulated cluster at one instant.
#[derive(Default)]
pub struct Objects {
    /// This map and `custom_kinds` are keyed by `PLURAL.GROUP`; see [`ObjectKey::resource`].
    collections: BTreeMap<String, Collection>,
    custom_kinds: HashMap<String, Arc<Kind>>,
    /// The resource version of the latest change.
    revision: u64,
    foreground_changes: u64,
}

/// All objects but Leases and Events at one instant, keyed by resource, namespace and name.
pub struct Snapshot(BTreeMap<(String, String, String), Arc<Value>>);

impl Objects {
    pub(crate) fn snapshot(&self) -> Snapshot {
        let mut objects = BTreeMap::new();
        for (resource, collection) in &self.collections {
            for ((namespace, name), object) in &collection.objects {
                objects.insert((resource.clone(), namespace.clone(), name.clone()), Arc::clone(object));
            }
        }
        objects.retain(|entry, _| !ObjectKey::from_snapshot(entry).is_background());
        Snapshot(objects)
    }

    pub(crate) fn restore(&mut self, Snapshot(wanted): &Snapshot) {
        let Snapshot(present) = self.snapshot();
        let is_in_snapshot = |entry, object: &Value| wanted.get(entry).is_some_and(|old| old.uid() == object.uid());
        for (entry, object) in &present {
            // Remove the objects that the snapshot lacks. CustomResourceDefinitions are never removed, because that
            // would remove their custom resources too.
            let key = ObjectKey::from_snapshot(entry);
            if !is_in_snapshot(entry, object) && key.plural != CUSTOMRESOURCEDEFINITIONS.plural {
                self.remove(&key);
            }
        }
        for (entry, object) in wanted {
            if present.get(entry) != Some(object) {
                self.store(&ObjectKey::from_snapshot(entry), Value::clone(object));
            }
        }
    }

    /// # Panics
    /// If the object does not fit `T`.
    pub fn get<T: Object>(&self, namespace: &str, name: &str) -> Option<T> {
        self.get_json(T::RESOURCE, namespace, name).map(|object| decode(&object))
    }

    /// Returns the objects of all namespaces, sorted by namespace and name.
    pub fn list<T: Object>(&self) -> Vec<T> {
        self.list_json(T::RESOURCE).iter().map(|object| decode(object)).collect()
    }

    pub fn get_json(&self, resource: Resource<'_>, namespace: &str, name: &str) -> Option<Arc<Value>> {
        self.find(&ObjectKey::new(resource, namespace, name)).ok()
    }

    pub fn list_json(&self, resource: Resource<'_>) -> Vec<Arc<Value>> {
        let collection = self.collections.get(&ObjectKey::new(resource, "", "").resource());
        collection.map(|collection| collection.objects.values().cloned().collect()).unwrap_or_default()
    }

    pub(crate) fn serves(&self, resource: Resource<'_>) -> bool {
        self.kind(&ObjectKey::new(resource, "", "")).is_ok()
    }

    pub(super) fn revision(&self) -> u64 {
        self.revision
    }

    /// Counts the changes of objects other than Leases and Events.
    pub(super) fn foreground_changes(&self) -> u64 {
        self.foreground_changes
    }

    pub(super) fn kind(&self, key: &ObjectKey) -> Result<Arc<Kind>, ApiError> {
        let custom = self.custom_kinds.get(&key.resource()).cloned();
        let kind = custom.or_else(|| Kind::built_in(&key.group, &key.version, &key.plural).map(Arc::new));
        kind.ok_or_else(|| ApiError::new(404, "NotFound", format!("{} is not served", key.resource())))
    }

    pub(super) fn collection(&mut self, key: &ObjectKey) -> &mut Collection {
        self.collections.entry(key.resource()).or_default()
    }

    pub(crate) fn find(&self, key: &ObjectKey) -> Result<Arc<Value>, ApiError> {
        let collection = self.collections.get(&key.resource());
        let object = collection.and_then(|collection| collection.objects.get(&key.in_collection()));
        object
            .cloned()
            .ok_or_else(|| ApiError::new(404, "NotFound", format!("{} {:?} not found", key.plural, key.name)))
    }

    pub(crate) fn create(&mut self, key: &ObjectKey, part: Part, mut new: Value) -> Result<Arc<Value>, ApiError> {
        let kind = self.kind(key)?;
        if self.find(key).is_ok() {
            return Err(ApiError::new(409, "AlreadyExists", format!("{} {:?} already exists", key.plural, key.name)));
        }
        if kind.has_status && part == Part::Main {
            // Copying from null removes the status.
            copy_field(&mut new, &Value::Null, "status");
        }
        let mut assigned = json!({"uid": format!("uid-{}", self.revision + 1), "creationTimestamp": now()});
        if kind.tracks_generation {
            assigned["generation"] = 1.into();
        }
        new["metadata"]["name"] = key.name.as_str().into();
        if !key.namespace.is_empty() {
            new["metadata"]["namespace"] = key.namespace.as_str().into();
        }
        for field in SERVER_METADATA {
            copy_field(&mut new["metadata"], &assigned, field);
        }
        kind.admit(&mut new, None)?;
        Ok(self.store(key, new))
    }

    /// Replaces a part of an object. A UID or a resource version in `proposed` is a precondition.
    pub(crate) fn update(&mut self, key: &ObjectKey, part: Part, proposed: Value) -> Result<Arc<Value>, ApiError> {
        let kind = self.kind(key)?;
        let old = self.find(key)?;
        check_preconditions(&old, &proposed["metadata"])?;
        let mut new = proposed;
        if part == Part::Status {
            let proposed = std::mem::replace(&mut new, Value::clone(&old));
            copy_field(&mut new, &proposed, "status");
        } else if part == Part::Main && kind.has_status {
            copy_field(&mut new, &old, "status");
        }
        for field in SERVER_METADATA {
            copy_field(&mut new["metadata"], &old["metadata"], field);
        }
        kind.admit(&mut new, Some(&old))?;
        if new == *old {
            return Ok(old);
        }
        if meta::deletion_timestamp(&old).is_some() {
            let finalizers = meta::finalizers(&new);
            if finalizers.iter().any(|finalizer| !meta::finalizers(&old).contains(finalizer)) {
                return Err(ApiError::invalid("no new finalizers can be added if the object is being deleted"));
            }
            if finalizers.is_empty() {
                self.remove(key);
                return Ok(Arc::new(new));
            }
        }
        if kind.tracks_generation && new["spec"] != old["spec"] {
            new["metadata"]["generation"] = (meta::generation(&old) + 1).into();
        }
        Ok(self.store(key, new))
    }

    /// Removes an object, or marks it as deleted if it has finalizers.
    pub(crate) fn delete(&mut self, key: &ObjectKey, preconditions: &Value) -> Result<Arc<Value>, ApiError> {
        let old = self.find(key)?;
        check_preconditions(&old, preconditions)?;
        if meta::finalizers(&old).is_empty() {
            self.remove(key);
        } else if meta::deletion_timestamp(&old).is_none() {
            let mut new = Value::clone(&old);
            new["metadata"]["deletionTimestamp"] = now().into();
            // As in Kubernetes, the start of a deletion raises the generation of an object that has one.
            if meta::generation(&old) > 0 {
                new["metadata"]["generation"] = (meta::generation(&old) + 1).into();
            }
            return Ok(self.store(key, new));
        }
        Ok(old)
    }

    /// Gives an object a new resource version, as a write by someone else would.
    pub(super) fn touch(&mut self, key: &ObjectKey) {
        if let Ok(object) = self.find(key) {
            self.store(key, Value::clone(&object));
        }
    }

    fn store(&mut self, key: &ObjectKey, mut new: Value) -> Arc<Value> {
        new["metadata"]["resourceVersion"] = (self.revision + 1).to_string().into();
        if key.plural == CUSTOMRESOURCEDEFINITIONS.plural {
            self.custom_kinds.insert(key.name.clone(), Arc::new(Kind::custom(&new)));
        }
        let new = Arc::new(new);
        let old = self.collection(key).objects.insert(key.in_collection(), Arc::clone(&new));
        self.log(key, old, Some(Arc::clone(&new)));
        new
    }

    /// Removes an object. Removing a CustomResourceDefinition also removes its objects.
    fn remove(&mut self, key: &ObjectKey) {
        let old = self.collection(key).objects.remove(&key.in_collection());
        self.log(key, old, None);
        if key.plural == CUSTOMRESOURCEDEFINITIONS.plural
            && let Some((plural, group)) = key.name.split_once('.')
        {
            // Only the group and the plural identify a collection, so the other arguments are placeholders.
            let resource = Resource::new(group, "", plural, "", false);
            for object in self.list_json(resource) {
                self.remove(&ObjectKey::new(resource, object.namespace(), object.name()));
            }
            self.custom_kinds.remove(&key.name);
        }
    }

    fn log(&mut self, key: &ObjectKey, old: Option<Arc<Value>>, new: Option<Arc<Value>>) {
        self.revision += 1;
        if !key.is_background() {
            self.foreground_changes += 1;
        }
        let entry = LogEntry { revision: self.revision, time: Instant::now(), old, new };
        let collection = self.collection(key);
        collection.log.push(entry);
        collection.appended.send_replace(());
    }
}

/// Prints one object per line, leaving out the long CustomResourceDefinitions.
impl fmt::Display for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for object in self.collections.values().flat_map(|collection| collection.objects.values()) {
            if meta::kind(object) != CUSTOMRESOURCEDEFINITIONS.kind {
                writeln!(f, "{object}")?;
            }
        }
        Ok(())
    }
}

fn decode<T: Object>(object: &Value) -> T {
    client::nulls::from_value(object).expect("a stored object does not fit the type that reads it")
}

fn now() -> String {
    time::rfc3339(daemon::clock::now().try_into().expect("the simulated time is in range"))
}

fn check_preconditions(object: &Value, preconditions: &Value) -> Result<(), ApiError> {
    for field in ["uid", "resourceVersion"] {
        let expected = tree::str_at(preconditions, &[field]);
        if !expected.is_empty() && object["metadata"][field] != expected {
            return Err(ApiError::new(409, "Conflict", format!("the object has been modified: its {field} differs")));
        }
    }
    Ok(())
}

/// Sets a field of `target` to that of `source`, or removes it if `source` lacks it.
fn copy_field(target: &mut Value, source: &Value, field: &str) {
    if let Some(value) = source.get(field) {
        target[field] = value.clone();
    } else if let Some(fields) = target.as_object_mut() {
        fields.remove(field);
    }
}
