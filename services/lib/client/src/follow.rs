//! List and watch without a cache: the consumer stores what it needs of each object.
//!
//! An [`crate::Informer`] caches whole objects, which dominates memory when there are tens of thousands. Here only the
//! fields of `T` are deserialized.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::list_watch::{self, Selection, Sink};
use crate::requests::Client;
use crate::resource::Resource;

/// The identifying fields of an object's metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Identity {
    /// Empty for cluster-scoped objects.
    pub namespace: Box<str>,
    pub name: Box<str>,
    pub uid: Box<str>,
    pub resource_version: Box<str>,
}

/// A subset of an object's fields. Every field needs a default, because a bookmark has only a resource version.
pub trait PartialObject: DeserializeOwned + Send + 'static {
    fn identity(&self) -> Identity;

    /// Returns the object's `metadata.resourceVersion`.
    fn version(&self) -> &str;
}

/// A change of a collection. Deltas arrive in the server's order.
#[derive(Clone, Debug)]
pub enum Delta<T> {
    /// The object was added or updated.
    Applied(T),
    Deleted(Identity),
    /// A list has been delivered completely.
    Synced,
}

/// Lists and watches until the receiver is dropped. `wrap` lets several resources share one channel, whose bound
/// provides back-pressure. A resource that the server does not serve counts as empty.
pub async fn follow<T: PartialObject, M: Send>(
    client: Client,
    resource: Resource<'static>,
    field_selector: &str,
    sender: mpsc::Sender<M>,
    wrap: fn(Delta<T>) -> M,
) {
    let selection = Selection { field_selector: field_selector.to_owned(), ..Selection::default() };
    let mut follower = Follower { sender, wrap, known: Known::default(), unlisted: HashMap::new() };
    list_watch::run(&client, resource, &selection, &mut follower).await;
}

struct Follower<T, M> {
    sender: mpsc::Sender<M>,
    wrap: fn(Delta<T>) -> M,
    known: Known,
    /// Objects that were known when the current list began and have not appeared in it yet.
    unlisted: HashMap<Key, Box<str>>,
}

type Key = (Box<str>, Box<str>);

/// The UID of each delivered object, by namespace and name.
#[derive(Debug, Default)]
struct Known(HashMap<Key, Box<str>>);

impl Known {
    /// Records an object. If it replaces one with the same name and another UID, returns the replaced one.
    fn applied(&mut self, id: Identity) -> Option<Identity> {
        match self.0.entry((id.namespace.clone(), id.name.clone())) {
            Entry::Vacant(entry) => {
                entry.insert(id.uid);
                None
            }
            Entry::Occupied(entry) if **entry.get() == *id.uid => None,
            Entry::Occupied(mut entry) => {
                let uid = entry.insert(id.uid.clone());
                Some(Identity { uid, ..id })
            }
        }
    }

    fn remove(&mut self, id: &Identity) -> Option<Box<str>> {
        self.0.remove(&(id.namespace.clone(), id.name.clone()))
    }
}

impl<T: PartialObject, M: Send> Sink for Follower<T, M> {
    type Object = T;

    fn version(object: &T) -> &str {
        object.version()
    }

    fn begin(&mut self) {
        // Extend rather than replace: a list that failed halfway has left entries here.
        self.unlisted.extend(self.known.0.drain());
    }

    async fn page(&mut self, items: Vec<T>) {
        for item in items {
            let id = item.identity();
            if let Some(uid) = self.unlisted.remove(&(id.namespace.clone(), id.name.clone())) {
                self.known.applied(Identity { uid, ..id });
            }
            self.applied(item).await;
        }
    }

    async fn end(&mut self) {
        for ((namespace, name), uid) in std::mem::take(&mut self.unlisted) {
            self.send(Delta::Deleted(Identity { namespace, name, uid, resource_version: Box::default() })).await;
        }
        self.send(Delta::Synced).await;
    }

    async fn absent(&mut self) {
        self.send(Delta::Synced).await;
    }

    async fn applied(&mut self, object: T) {
        if let Some(replaced) = self.known.applied(object.identity()) {
            self.send(Delta::Deleted(replaced)).await;
        }
        self.send(Delta::Applied(object)).await;
    }

    async fn deleted(&mut self, object: T) {
        let id = object.identity();
        self.known.remove(&id);
        self.send(Delta::Deleted(id)).await;
    }

    fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

impl<T, M> Follower<T, M> {
    async fn send(&self, delta: Delta<T>) {
        // The list-watch loop detects a dropped receiver through `is_closed`.
        let _ = self.sender.send((self.wrap)(delta)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_name_is_a_distinct_object() {
        let id = |uid: &str| Identity { name: "a".into(), uid: uid.into(), ..Identity::default() };
        let mut known = Known::default();
        assert_eq!(known.applied(id("1")), None);
        assert_eq!(known.applied(id("1")), None);
        assert_eq!(known.applied(id("2")), Some(id("1")));
        assert_eq!(known.remove(&id("2")).as_deref(), Some("2"));
    }
}
