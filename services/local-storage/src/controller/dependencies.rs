//! Tracks which objects must be reconciled when another object changes.
//!
//! Reconciling an object runs a *decision*: a pure function that reads from the caches. Everything that the latest
//! decision has read is a dependency of that object.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use api_types::{Meta as _, Object, Resource};

/// Identifies one object of any kind. It is the key of the controller's work queue.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ObjectKey {
    pub resource: Resource<'static>,
    pub namespace: String,
    pub name: String,
}

impl ObjectKey {
    pub fn new(resource: Resource<'static>, namespace: &str, name: &str) -> Self {
        ObjectKey { resource, namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub fn of<T: Object>(object: &T) -> Self {
        ObjectKey::new(T::RESOURCE, object.namespace(), object.name())
    }
}

/// The text begins with the namespace, because the work queue shares its workers fairly by that prefix.
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.namespace, self.resource.plural, self.name)
    }
}

/// Something that a decision has read.
#[derive(Debug, PartialEq, Eq, Hash)]
pub enum Dependency {
    /// One object, or its absence.
    Object(ObjectKey),
    /// The set of objects that have this key in the index of a resource.
    Index(Resource<'static>, String),
    /// All objects of a resource.
    Collection(Resource<'static>),
}

/// Stores only the hashes of dependencies, to save memory. A collision merely causes a needless reconciliation.
#[derive(Default)]
pub struct Dependencies {
    hasher: RandomState,
    by_dependent: HashMap<Arc<ObjectKey>, Vec<u64>>,
    dependents: HashMap<u64, HashSet<Arc<ObjectKey>>>,
}

impl Dependencies {
    /// Replaces the dependencies of an object with those of the latest decision about it.
    pub fn replace(&mut self, dependent: &Arc<ObjectKey>, dependencies: &[Dependency]) {
        for hash in self.by_dependent.remove(dependent).unwrap_or_default() {
            let Some(dependents) = self.dependents.get_mut(&hash) else { continue };
            dependents.remove(dependent);
            if dependents.is_empty() {
                self.dependents.remove(&hash);
            }
        }
        let mut hashes = Vec::new();
        for dependency in dependencies {
            // An object is always reconciled when it changes itself.
            if matches!(dependency, Dependency::Object(key) if key == dependent.as_ref()) {
                continue;
            }
            let hash = self.hasher.hash_one(dependency);
            self.dependents.entry(hash).or_default().insert(Arc::clone(dependent));
            hashes.push(hash);
        }
        if !hashes.is_empty() {
            self.by_dependent.insert(Arc::clone(dependent), hashes);
        }
    }

    /// Returns the objects that must be reconciled because these dependencies have changed.
    pub fn dependents_of(&self, changed: &[Dependency]) -> Vec<Arc<ObjectKey>> {
        let dependents = changed.iter().filter_map(|dependency| self.dependents.get(&self.hasher.hash_one(dependency)));
        dependents.flatten().cloned().collect()
    }
}
