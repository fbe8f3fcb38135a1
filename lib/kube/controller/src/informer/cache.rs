//! The content of an informer: its objects, their indexes, and the subscribers that are told of each change.
//!
//! This module performs no I/O. The reflector, which lists and watches the API server, passes each change to the cache.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api_types::Meta;
use tokio::sync::mpsc;

use super::IndexFunc;
use super::cached_object::{CachedObject, TextStorage};
use super::changes::{Change, Changes, Notification};
use crate::ObjectRef;

type ByName<T> = HashMap<Box<str>, CachedObject<T>>;

pub(super) struct Cache<T> {
    /// Keyed by namespace, then by name.
    objects: HashMap<Box<str>, ByName<T>>,
    /// Keyed by the UIDs of the objects' owners.
    pub by_owner: Index<T>,
    /// Keyed by the results of `index_func`.
    pub by_index: Index<T>,
    /// The objects that exist but do not fit `T`, each with the error of its deserialization.
    pub unreadable: BTreeMap<ObjectRef, String>,
    index_func: Option<IndexFunc<T>>,
    /// Set if the objects are stored as JSON text instead of in parsed form.
    pub text_storage: Option<Arc<TextStorage<T>>>,
    subscribers: Vec<mpsc::UnboundedSender<Notification<T>>>,
}

/// Maps an index key to all objects that have that key. Each inner map serves as a set of objects, which are identified
/// by [`CachedObject::address`].
pub(super) struct Index<T>(HashMap<Box<str>, HashMap<usize, CachedObject<T>>>);

impl<T> Index<T> {
    fn insert(&mut self, key: &str, cached: &CachedObject<T>) {
        self.0.entry(key.into()).or_default().insert(cached.address(), cached.clone());
    }

    fn remove(&mut self, key: &str, cached: &CachedObject<T>) {
        let Some(objects) = self.0.get_mut(key) else { return };
        objects.remove(&cached.address());
        if objects.is_empty() {
            self.0.remove(key);
        }
    }

    pub fn get(&self, key: &str) -> Vec<CachedObject<T>> {
        self.0.get(key).map(|objects| objects.values().cloned().collect()).unwrap_or_default()
    }

    pub fn count(&self, key: &str) -> usize {
        self.0.get(key).map_or(0, HashMap::len)
    }
}

impl<T: Meta> Cache<T> {
    pub fn new(index_func: Option<IndexFunc<T>>, text_storage: Option<Arc<TextStorage<T>>>) -> Self {
        Cache {
            objects: HashMap::new(),
            by_owner: Index(HashMap::new()),
            by_index: Index(HashMap::new()),
            unreadable: BTreeMap::new(),
            index_func,
            text_storage,
            subscribers: Vec::new(),
        }
    }

    /// Returns a cache with the same settings, and without objects and subscribers.
    pub fn emptied(&self) -> Self {
        Cache::new(self.index_func, self.text_storage.clone())
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<&CachedObject<T>> {
        self.objects.get(namespace)?.get(name)
    }

    pub fn all(&self) -> impl Iterator<Item = &CachedObject<T>> {
        self.objects.values().flat_map(HashMap::values)
    }

    pub fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &CachedObject<T>> {
        self.objects.get(namespace).into_iter().flat_map(HashMap::values)
    }

    pub fn count(&self) -> usize {
        self.objects.values().map(HashMap::len).sum()
    }

    /// Adds a subscriber, which first receives all objects that are in the cache now.
    pub fn subscribe(&mut self) -> Changes<T> {
        let (sender, receiver) = mpsc::unbounded_channel();
        for cached in self.all() {
            // This cannot fail, because we still hold the receiver.
            let _ = sender.send(Notification::Listed(cached.clone()));
        }
        self.subscribers.push(sender);
        Changes(receiver)
    }

    pub fn subscribe_from_now(&mut self) -> Changes<T> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.subscribers.push(sender);
        Changes(receiver)
    }

    /// Adds or updates an object.
    pub fn apply(&mut self, new: Arc<T>) {
        let old = self.take(new.namespace(), new.name());
        let cached = CachedObject::new(&new, self.text_storage.as_ref());
        for uid in new.owner_uids() {
            self.by_owner.insert(uid, &cached);
        }
        for key in self.index_keys(&new) {
            self.by_index.insert(&key, &cached);
        }
        // Unlike `entry`, this allocates no key for a namespace that is known already.
        if let Some(by_name) = self.objects.get_mut(new.namespace()) {
            by_name.insert(new.name().into(), cached);
        } else {
            self.objects.insert(new.namespace().into(), HashMap::from([(new.name().into(), cached)]));
        }
        self.publish_applied(old, &new);
    }

    /// Removes an object. `last` is its final state.
    pub fn remove(&mut self, last: Arc<T>) {
        if self.take(last.namespace(), last.name()).is_some() {
            self.publish_deleted(&last);
        }
    }

    /// Removes an object whose final state is not known.
    pub fn remove_by_name(&mut self, reference: &ObjectRef) {
        if let Some(last) = self.take(&reference.namespace, &reference.name) {
            self.publish_deleted(&last);
        }
    }

    /// Replaces the content with that of a new list, and publishes the differences.
    pub fn replace(&mut self, listed: Cache<T>) {
        // From here on, `self` holds the new objects, and `old` holds the previous objects and the subscribers.
        // Publishing through `old` lets the loop below iterate over `self` at the same time. The subscribers are moved
        // back at the end.
        let mut old = std::mem::replace(self, listed);
        let mut vanished = Vec::new();
        for (namespace, name, cached) in old.entries() {
            if self.get(namespace, name).is_none() {
                vanished.push(cached.clone());
            }
        }
        for cached in vanished {
            old.publish_deleted(&cached.object());
        }
        for (namespace, name, cached) in self.entries() {
            match old.get(namespace, name).map(CachedObject::object) {
                None => old.publish(|| Notification::Listed(cached.clone())),
                // The object existed before, and may have changed.
                before => old.publish_applied(before, &cached.object()),
            }
        }
        self.subscribers = old.subscribers;
    }

    /// Iterates over the objects with their namespaces and names.
    fn entries(&self) -> impl Iterator<Item = (&str, &str, &CachedObject<T>)> {
        self.objects.iter().flat_map(|(namespace, by_name)| {
            by_name.iter().map(move |(name, cached)| (namespace.as_ref(), name.as_ref(), cached))
        })
    }

    fn index_keys(&self, object: &T) -> Vec<String> {
        self.index_func.map(|keys_of| keys_of(object)).unwrap_or_default()
    }

    /// Removes an object from all maps, without telling the subscribers.
    fn take(&mut self, namespace: &str, name: &str) -> Option<Arc<T>> {
        if !self.unreadable.is_empty() {
            self.unreadable.remove(&ObjectRef::new(namespace, name));
        }
        let by_name = self.objects.get_mut(namespace)?;
        let cached = by_name.remove(name)?;
        if by_name.is_empty() {
            self.objects.remove(namespace);
        }
        let old = cached.object();
        for uid in old.owner_uids() {
            self.by_owner.remove(uid, &cached);
        }
        for key in self.index_keys(&old) {
            self.by_index.remove(&key, &cached);
        }
        Some(old)
    }

    fn publish_applied(&mut self, old: Option<Arc<T>>, new: &Arc<T>) {
        let version = new.resource_version();
        let old = match old {
            // A new list also returns the unchanged objects, which subscribers need not hear about.
            Some(old) if old.resource_version() == version && !version.is_empty() => return,
            // An object that was recreated between two lists is reported as a deletion and an addition.
            Some(old) if old.uid() != new.uid() => {
                self.publish_deleted(&old);
                None
            }
            old => old,
        };
        self.publish(|| Notification::Changed(Change::Applied { old: old.clone(), new: Arc::clone(new) }));
    }

    fn publish_deleted(&mut self, last: &Arc<T>) {
        self.publish(|| Notification::Changed(Change::Deleted(Arc::clone(last))));
    }

    /// Sends a notification to each subscriber, and forgets those that have gone.
    fn publish(&mut self, notification: impl Fn() -> Notification<T>) {
        self.subscribers.retain(|subscriber| subscriber.send(notification()).is_ok());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object(name: &str, version: &str, owner: &str) -> Value {
        json!({"metadata": {"namespace": "n", "name": name, "resourceVersion": version, "ownerReferences": [{"uid": owner}]}})
    }

    /// Returns a cache that is indexed by resource version. A compact cache stores its objects as JSON text.
    fn cache(compact: bool) -> Cache<Value> {
        let index: IndexFunc = |object| vec![object.resource_version().to_owned()];
        Cache::new(Some(index), compact.then(Arc::default))
    }

    /// Replaces the cache's content with a new list.
    fn relist(cache: &mut Cache<Value>, items: Vec<Value>) {
        let mut listed = cache.emptied();
        for item in items {
            listed.apply(Arc::new(item));
        }
        cache.replace(listed);
    }

    #[test]
    fn a_relist_publishes_only_differences_and_keeps_the_indexes() {
        for compact in [false, true] {
            let mut cache = cache(compact);
            relist(&mut cache, vec![object("a", "1", "x"), object("b", "2", "x")]);
            let mut changes = cache.subscribe_from_now();
            relist(&mut cache, vec![object("b", "2", "x"), object("c", "3", "y")]);
            assert!(matches!(changes.try_recv(), Ok(Change::Deleted(o)) if o["metadata"]["name"] == "a"));
            let added = changes.try_recv();
            assert!(matches!(added, Ok(Change::Applied { old: None, new }) if *new == object("c", "3", "y")));
            assert!(changes.try_recv().is_err());
            // Each owner has one object left, and the index key of the deleted object `a` is gone.
            assert_eq!(["x", "y"].map(|uid| cache.by_owner.count(uid)), [1, 1]);
            assert_eq!(["1", "2", "3"].map(|key| cache.by_index.count(key)), [0, 1, 1]);
        }
    }

    #[test]
    fn uid_change_emits_delete_and_add() {
        for compact in [false, true] {
            let mut cache = cache(compact);
            let with_uid = |version: &str, uid: &str| {
                let mut object = object("a", version, "x");
                object["metadata"]["uid"] = uid.into();
                Arc::new(object)
            };
            cache.apply(with_uid("1", "first"));
            let mut changes = cache.subscribe_from_now();
            cache.apply(with_uid("2", "first"));
            let seen = changes.try_recv();
            assert!(matches!(seen, Ok(Change::Applied { old: Some(old), .. }) if old == with_uid("1", "first")));
            cache.apply(with_uid("4", "second"));
            assert!(matches!(changes.try_recv(), Ok(Change::Deleted(o)) if o["metadata"]["uid"] == "first"));
            let added = changes.try_recv();
            assert!(matches!(added, Ok(Change::Applied { old: None, new }) if new["metadata"]["uid"] == "second"));
            assert_eq!(cache.by_owner.count("x"), 1);
            assert_eq!(cache.by_index.0.len(), 1, "earlier keys are gone");
        }
    }

    #[test]
    fn deleting_unknown_object_emits_no_event() {
        let compact = false;
        let mut cache = cache(compact);
        let mut changes = cache.subscribe_from_now();
        cache.remove(Arc::new(object("a", "1", "x")));
        assert!(changes.try_recv().is_err());
    }
}
