//! Informers: a local cache of one resource, kept current by list and watch.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::field_mask::{FieldMask, WITHOUT_MANAGED_FIELDS};
use daemon::task;
use parking_lot::RwLock;
use serde_json::Value;
use tokio::sync::{mpsc, watch};

use crate::cached_object::{CachedObject, Texts};
use client::Client;
use client::list_watch::{self, Decode, Selection, Sink};
use client::resource::Resource;

/// Selects the objects that an informer caches and how it stores them.
#[derive(Clone, Debug, Default)]
pub struct InformerParams {
    /// `None` selects all namespaces.
    pub namespace: Option<String>,
    /// Label selector in query syntax.
    pub label_selector: String,
    /// Field selector in query syntax.
    pub field_selector: String,
    /// The fields to decode, by default all but managedFields. It is cheaper than `trim`, and the same warning holds.
    pub mask: Option<&'static FieldMask>,
    /// Removes unused fields from each object to save memory. A trimmed object must never be sent back in an update.
    pub trim: Option<fn(&mut Value)>,
    /// Stores JSON text instead of trees, for numerous objects that are rarely read. A read then takes a few
    /// microseconds, unless the object has just changed or been read. A large resource is also compressed.
    pub compact: bool,
    /// Names the keys under which [`Informer::by_index`] finds an object, like upstream's `IndexFunc`.
    pub index: Option<IndexFunc>,
}

pub type IndexFunc = fn(&Value) -> Vec<String>;

/// A change of an informer's cache.
#[derive(Clone, Debug)]
pub enum Change {
    /// The object was added (`old` is `None`) or updated.
    Applied { old: Option<Arc<Value>>, new: Arc<Value> },
    /// The last known state of a deleted object.
    Deleted(Arc<Value>),
}

impl Change {
    /// Returns the latest known state of the object.
    pub fn object(&self) -> &Arc<Value> {
        match self {
            Change::Applied { new, .. } => new,
            Change::Deleted(last) => last,
        }
    }
}

/// A handle to a cache that all clones share. The watch stops when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct Informer {
    shared: Arc<Shared>,
    synced: watch::Receiver<bool>,
    _task: Arc<AbortOnDrop>,
}

#[derive(Debug)]
struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[derive(Debug, Default)]
struct Shared(RwLock<Cache>);

type ByName = HashMap<Box<str>, CachedObject>;

#[derive(Debug, Default)]
struct Cache {
    /// Keyed by namespace, then by name.
    objects: HashMap<Box<str>, ByName>,
    /// By owner UID.
    by_owner: Index,
    /// By the keys of `index`.
    by_index: Index,
    index: Option<IndexFunc>,
    /// Set if the objects are kept as text.
    texts: Option<Arc<Texts>>,
    subscribers: Vec<mpsc::UnboundedSender<Notification>>,
}

/// Objects by a key that they can share, then by [`CachedObject::address`].
#[derive(Debug, Default)]
struct Index(HashMap<Box<str>, HashMap<usize, CachedObject>>);

impl Index {
    fn insert(&mut self, key: &str, cached: &CachedObject) {
        self.0.entry(key.into()).or_default().insert(cached.address(), cached.clone());
    }

    fn remove(&mut self, key: &str, cached: &CachedObject) {
        let Some(objects) = self.0.get_mut(key) else { return };
        objects.remove(&cached.address());
        if objects.is_empty() {
            self.0.remove(key);
        }
    }

    fn get(&self, key: &str) -> Vec<CachedObject> {
        self.0.get(key).map(|objects| objects.values().cloned().collect()).unwrap_or_default()
    }

    fn count(&self, key: &str) -> usize {
        self.0.get(key).map_or(0, HashMap::len)
    }
}

/// An entry in a subscriber's queue.
#[derive(Debug)]
enum Notification {
    /// An object from a list or from the initial cache content. A whole cache can be queued at once, so it is decoded
    /// only on receipt.
    Listed(CachedObject),
    Changed(Change),
}

/// A subscription to all changes of a cache, in order.
#[derive(Debug)]
pub struct Changes(mpsc::UnboundedReceiver<Notification>);

impl Changes {
    /// Waits for the next change. Returns `None` once the informer has stopped. Cancel-safe.
    pub async fn recv(&mut self) -> Option<Change> {
        self.0.recv().await.map(Notification::change)
    }

    /// Returns a pending change without waiting.
    ///
    /// # Errors
    /// `Empty` if no change is pending, `Disconnected` if the informer has also stopped.
    pub fn try_recv(&mut self) -> Result<Change, mpsc::error::TryRecvError> {
        self.0.try_recv().map(Notification::change)
    }
}

impl Notification {
    fn change(self) -> Change {
        match self {
            Notification::Listed(cached) => Change::Applied { old: None, new: cached.object() },
            Notification::Changed(change) => change,
        }
    }
}

impl Informer {
    /// Spawns a task that lists and watches the resource.
    pub fn start(client: Client, resource: Resource<'static>, params: InformerParams) -> Informer {
        let InformerParams { namespace, label_selector, field_selector, mask, trim, compact, index } = params;
        let shared_texts = Arc::<Texts>::default();
        let texts = compact.then(|| Arc::clone(&shared_texts));
        let cache = Cache { texts, index, ..Cache::default() };
        let listed = cache.emptied();
        let shared = Arc::new(Shared(RwLock::new(cache)));
        let (sender, synced) = watch::channel(false);
        let selection = Selection { namespace, label_selector, field_selector };
        let mask = mask.unwrap_or(&WITHOUT_MANAGED_FIELDS);
        let mut reflector = Reflector { resource, mask, trim, shared: Arc::clone(&shared), synced: sender, listed };
        let name = format!("informer: {}", resource.plural);
        let task = tokio::spawn(task::lasting(&name, async move {
            tokio::select! {
                () = list_watch::run(&client, resource, &selection, &mut reflector) => {}
                never = shared_texts.expire() => match never {},
            }
        }));
        Informer { shared, synced, _task: Arc::new(AbortOnDrop(task.abort_handle())) }
    }

    /// Waits until the cache holds the initial list.
    pub async fn synced(&self) {
        let mut synced = self.synced.clone();
        let _ = synced.wait_for(|s| *s).await;
    }

    /// Tells whether the cache holds the initial list.
    pub fn is_synced(&self) -> bool {
        *self.synced.borrow()
    }

    /// Looks up an object. `namespace` is empty for cluster-scoped resources.
    pub fn get(&self, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let cached = self.shared.0.read().find((namespace, name)).cloned();
        cached.map(|cached| cached.object())
    }

    /// Iterates over a snapshot in arbitrary order. Compact objects are decoded one at a time.
    pub fn iter(&self) -> impl Iterator<Item = Arc<Value>> + use<> {
        let now: Vec<CachedObject> = self.shared.0.read().all().cloned().collect();
        now.into_iter().map(|cached| cached.object())
    }

    /// Like [`Informer::iter`], for one namespace.
    pub fn iter_namespace(&self, namespace: &str) -> impl Iterator<Item = Arc<Value>> + use<> {
        self.cached_in(namespace).into_iter().map(|cached| cached.object())
    }

    /// Returns the objects of a namespace without reading them.
    pub fn cached_in(&self, namespace: &str) -> Vec<CachedObject> {
        self.shared.0.read().objects.get(namespace).into_iter().flat_map(HashMap::values).cloned().collect()
    }

    /// Like [`Informer::iter`], but skips compact objects whose JSON lacks `"field":"value"` without decoding them.
    /// Callers must still filter the result.
    pub fn iter_with_field(&self, field: &str, value: &str) -> impl Iterator<Item = Arc<Value>> + use<> {
        let needle = format!("{}:{}", Value::from(field), Value::from(value));
        let now: Vec<CachedObject> = self.shared.0.read().all().cloned().collect();
        now.into_iter().filter(move |cached| cached.may_contain(&needle)).map(|cached| cached.object())
    }

    /// Returns all objects in arbitrary order.
    pub fn list(&self) -> Vec<Arc<Value>> {
        self.iter().collect()
    }

    /// Returns the objects of a namespace in arbitrary order.
    pub fn list_namespace(&self, namespace: &str) -> Vec<Arc<Value>> {
        self.iter_namespace(namespace).collect()
    }

    /// Returns the objects with an owner reference to this UID, in arbitrary order.
    pub fn by_owner_uid(&self, uid: &str) -> Vec<Arc<Value>> {
        self.cached_by_owner_uid(uid).iter().map(CachedObject::object).collect()
    }

    /// Like [`Informer::by_owner_uid`], without reading them.
    pub fn cached_by_owner_uid(&self, uid: &str) -> Vec<CachedObject> {
        self.shared.0.read().by_owner.get(uid)
    }

    /// Like [`Informer::iter`], for the objects to which [`InformerParams::index`] gives this key.
    pub fn by_index(&self, key: &str) -> impl Iterator<Item = Arc<Value>> + use<> {
        self.cached_by_index(key).into_iter().map(|cached| cached.object())
    }

    /// Like [`Informer::by_index`], without reading them.
    pub fn cached_by_index(&self, key: &str) -> Vec<CachedObject> {
        self.shared.0.read().by_index.get(key)
    }

    /// Counts the objects of [`Informer::by_index`] without reading them.
    pub fn count_by_index(&self, key: &str) -> usize {
        self.shared.0.read().by_index.count(key)
    }

    /// Counts all objects without reading them.
    pub fn count(&self) -> usize {
        self.shared.0.read().objects.values().map(HashMap::len).sum()
    }

    /// Subscribes to changes. The current content arrives first, as [`Change::Applied`].
    pub fn subscribe(&self) -> Changes {
        let (sender, receiver) = mpsc::unbounded_channel();
        let mut cache = self.shared.0.write();
        for cached in cache.all() {
            // We still hold the receiver, so this cannot fail.
            let _ = sender.send(Notification::Listed(cached.clone()));
        }
        cache.subscribers.push(sender);
        Changes(receiver)
    }

    /// Like [`Informer::subscribe`], without the current content.
    pub fn subscribe_from_now(&self) -> Changes {
        self.shared.subscribe_from_now()
    }
}

struct Reflector {
    resource: Resource<'static>,
    mask: &'static FieldMask,
    trim: Option<fn(&mut Value)>,
    shared: Arc<Shared>,
    synced: watch::Sender<bool>,
    /// The items of the list in progress. They are indexed as they come, while their trees are at hand.
    listed: Cache,
}

impl Reflector {
    fn trimmed(&self, mut object: Value) -> Arc<Value> {
        if let Some(trim) = self.trim {
            trim(&mut object);
        }
        Arc::new(object)
    }
}

impl Sink for Reflector {
    type Object = Value;

    fn decoder(&self) -> Decode<Value> {
        let mask = self.mask;
        Arc::new(move |json| mask.decode(json))
    }

    fn version(object: &Value) -> &str {
        version(object)
    }

    fn begin(&mut self) {
        self.listed = self.listed.emptied();
    }

    async fn page(&mut self, items: Vec<Value>) {
        for mut item in items {
            // List items lack apiVersion and kind. Add them for consistency with watch events.
            item["apiVersion"] = self.resource.api_version().into();
            item["kind"] = self.resource.kind.into();
            self.listed.apply(self.trimmed(item));
        }
    }

    async fn end(&mut self) {
        let empty = self.listed.emptied();
        self.shared.replace(std::mem::replace(&mut self.listed, empty));
        self.synced.send_replace(true);
    }

    async fn absent(&mut self) {}

    async fn applied(&mut self, object: Value) {
        let object = self.trimmed(object);
        self.shared.apply(object);
    }

    async fn deleted(&mut self, object: Value) {
        let object = self.trimmed(object);
        self.shared.remove(object);
    }

    /// Always false, because dropping the last handle aborts the task.
    fn is_closed(&self) -> bool {
        false
    }
}

impl Shared {
    fn subscribe_from_now(&self) -> Changes {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.write().subscribers.push(sender);
        Changes(receiver)
    }

    fn apply(&self, object: Arc<Value>) {
        self.0.write().apply(object);
    }

    fn remove(&self, object: Arc<Value>) {
        let mut cache = self.0.write();
        let (namespace, name) = key(&object);
        if cache.take(namespace, name).is_some() {
            cache.publish(|| Notification::Changed(Change::Deleted(Arc::clone(&object))));
        }
    }

    /// Replaces the content with a new list and publishes the differences.
    fn replace(&self, listed: Cache) {
        let mut cache = self.0.write();
        let mut old = std::mem::replace(&mut *cache, listed);
        // The old cache publishes, since the new one is being read.
        let vanished: Vec<_> =
            old.entries().filter(|(key, _)| cache.find(*key).is_none()).map(|it| it.1.clone()).collect();
        for last in vanished.iter().map(CachedObject::object) {
            old.publish(|| Notification::Changed(Change::Deleted(Arc::clone(&last))));
        }
        for (key, cached) in cache.entries() {
            match old.find(key).map(CachedObject::object) {
                None => old.publish(|| Notification::Listed(cached.clone())),
                before => old.publish_applied(before, &cached.object()),
            }
        }
        cache.subscribers = old.subscribers;
    }
}

impl Cache {
    fn all(&self) -> impl Iterator<Item = &CachedObject> {
        self.objects.values().flat_map(HashMap::values)
    }

    /// Iterates over the objects with their namespaces and names.
    fn entries(&self) -> impl Iterator<Item = ((&str, &str), &CachedObject)> {
        let namespaces = self.objects.iter();
        namespaces.flat_map(|(namespace, named)| named.iter().map(move |(name, it)| ((&**namespace, &**name), it)))
    }

    fn find(&self, (namespace, name): (&str, &str)) -> Option<&CachedObject> {
        self.objects.get(namespace)?.get(name)
    }

    /// Returns a cache with the same settings, and without objects and subscribers.
    fn emptied(&self) -> Cache {
        Cache { texts: self.texts.clone(), index: self.index, ..Cache::default() }
    }

    fn apply(&mut self, new: Arc<Value>) {
        let old = self.put(&new, CachedObject::new(&new, self.texts.as_ref()));
        self.publish_applied(old, &new);
    }

    /// Stores and indexes an object. Returns the previous one of that name.
    fn put(&mut self, new: &Value, cached: CachedObject) -> Option<Arc<Value>> {
        let (namespace, name) = key(new);
        let old = self.take(namespace, name);
        owner_uids(new).for_each(|uid| self.by_owner.insert(uid, &cached));
        self.index.into_iter().flat_map(|index| index(new)).for_each(|key| self.by_index.insert(&key, &cached));
        if !self.objects.contains_key(namespace) {
            self.objects.insert(namespace.into(), HashMap::new());
        }
        if let Some(named) = self.objects.get_mut(namespace) {
            named.insert(name.into(), cached);
        }
        old
    }

    fn publish_applied(&mut self, old: Option<Arc<Value>>, new: &Arc<Value>) {
        let same = old.as_ref().is_some_and(|old| version(old) == version(new) && !version(new).is_empty());
        if same {
            return;
        }
        // An object that was recreated between two lists is reported as a deletion and an addition.
        let old = match old {
            Some(old) if uid(&old) != uid(new) => {
                self.publish(|| Notification::Changed(Change::Deleted(Arc::clone(&old))));
                None
            }
            old => old,
        };
        self.publish(|| Notification::Changed(Change::Applied { old: old.clone(), new: Arc::clone(new) }));
    }

    fn take(&mut self, namespace: &str, name: &str) -> Option<Arc<Value>> {
        let named = self.objects.get_mut(namespace)?;
        let cached = named.remove(name)?;
        if named.is_empty() {
            self.objects.remove(namespace);
        }
        let old = cached.object();
        owner_uids(&old).for_each(|uid| self.by_owner.remove(uid, &cached));
        self.index.into_iter().flat_map(|index| index(&old)).for_each(|key| self.by_index.remove(&key, &cached));
        Some(old)
    }

    fn publish(&mut self, notification: impl Fn() -> Notification) {
        self.subscribers.retain(|subscriber| subscriber.send(notification()).is_ok());
    }
}

fn key(object: &Value) -> (&str, &str) {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or_default();
    (text("namespace"), text("name"))
}

fn version(object: &Value) -> &str {
    object["metadata"]["resourceVersion"].as_str().unwrap_or_default()
}

fn uid(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap_or_default()
}

fn owner_uids(object: &Value) -> impl Iterator<Item = &str> {
    let references = object["metadata"]["ownerReferences"].as_array().map(Vec::as_slice).unwrap_or_default();
    references.iter().filter_map(|reference| reference["uid"].as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(name: &str, version: &str, owner: &str) -> Value {
        json!({"metadata": {"namespace": "n", "name": name, "resourceVersion": version, "ownerReferences": [{"uid": owner}]}})
    }

    fn copy(compact: bool) -> Shared {
        let index: IndexFunc = |object| vec![version(object).to_owned()];
        Shared(RwLock::new(Cache { texts: compact.then(Arc::default), index: Some(index), ..Cache::default() }))
    }

    fn listed(shared: &Shared, items: Vec<Value>) {
        let mut listed = shared.0.read().emptied();
        items.into_iter().for_each(|item| listed.apply(Arc::new(item)));
        shared.replace(listed);
    }

    #[test]
    fn a_relist_publishes_only_differences_and_keeps_the_indexes() {
        for compact in [false, true] {
            let shared = copy(compact);
            listed(&shared, vec![object("a", "1", "x"), object("b", "2", "x")]);
            let mut changes = shared.subscribe_from_now();
            listed(&shared, vec![object("b", "2", "x"), object("c", "3", "y")]);
            assert!(matches!(changes.try_recv(), Ok(Change::Deleted(o)) if o["metadata"]["name"] == "a"));
            let came = changes.try_recv();
            assert!(matches!(came, Ok(Change::Applied { old: None, new }) if *new == object("c", "3", "y")));
            assert!(changes.try_recv().is_err());
            let cache = shared.0.read();
            assert_eq!(["x", "y"].map(|uid| cache.by_owner.count(uid)), [1, 1]);
            assert_eq!(["1", "2", "3"].map(|key| cache.by_index.count(key)), [0, 1, 1]);
        }
    }

    #[test]
    fn uid_change_emits_delete_and_add() {
        for compact in [false, true] {
            let shared = copy(compact);
            let with_uid = |version: &str, uid: &str| {
                let mut object = object("a", version, "x");
                object["metadata"]["uid"] = uid.into();
                Arc::new(object)
            };
            shared.apply(with_uid("1", "first"));
            let mut changes = shared.subscribe_from_now();
            shared.apply(with_uid("2", "first"));
            let seen = changes.try_recv();
            assert!(matches!(seen, Ok(Change::Applied { old: Some(old), .. }) if old == with_uid("1", "first")));
            shared.apply(with_uid("4", "second"));
            assert!(matches!(changes.try_recv(), Ok(Change::Deleted(o)) if o["metadata"]["uid"] == "first"));
            let came = changes.try_recv();
            assert!(matches!(came, Ok(Change::Applied { old: None, new }) if new["metadata"]["uid"] == "second"));
            assert_eq!(shared.0.read().by_owner.count("x"), 1);
            assert_eq!(shared.0.read().by_index.0.len(), 1, "earlier keys are gone");
        }
    }

    #[test]
    fn deleting_unknown_object_emits_no_event() {
        let shared = Shared::default();
        let mut changes = shared.subscribe_from_now();
        shared.remove(Arc::new(object("a", "1", "x")));
        assert!(changes.try_recv().is_err());
    }

    #[test]
    fn raw_json_is_filtered_before_parsing() {
        let object = Arc::new(json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n\"1"}}));
        for (needle, is_there) in [(r#""nodeName":"n\"1""#, true), (r#""nodeName":"n""#, false)] {
            assert_eq!(CachedObject::new(&object, Some(&Arc::default())).may_contain(needle), is_there, "{needle}");
            assert!(CachedObject::new(&object, None).may_contain(needle), "callers filter decoded objects themselves");
        }
    }

    #[test]
    fn raw_json_round_trips() {
        let object =
            Arc::new(json!({"a": [1, -2, 1.5, 18446744073709551615_u64], "ü": "\u{0}\"\n", "n": null, "o": {}}));
        let recent = Arc::default();
        let cached = CachedObject::new(&Arc::new(Value::clone(&object)), Some(&recent));
        CachedObject::new(&Arc::new("displaces the tree".repeat(1 << 16).into()), Some(&recent));
        assert_eq!(cached.object(), object);
    }
}
