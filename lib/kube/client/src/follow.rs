//! Lists and watches a resource without caching it. The consumer stores what it needs of each object.
//!
//! An informer caches whole objects, which dominate memory usage when there are tens of thousands of them. This module
//! deserializes only the fields that the consumer declares in a [`PartialObject`].

use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::list_watch::{self, Selection, Sink};
use crate::nulls;
use crate::requests::Client;
use crate::resource::Resource;
use crate::watch::Decode;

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

/// A subset of `metadata`: [`Identity`], or a struct declared with [`crate::partial_metadata`].
pub trait PartialMetadata {
    fn identity(&self) -> Identity;

    fn resource_version(&self) -> &str;
}

impl PartialMetadata for Identity {
    fn identity(&self) -> Identity {
        self.clone()
    }

    fn resource_version(&self) -> &str {
        &self.resource_version
    }
}

/// Declares a [`PartialMetadata`] with the fields of [`Identity`] and the given ones.
///
/// `#[serde(flatten)]` would do the same, but it buffers all the fields that are skipped, such as `managedFields`.
#[macro_export]
macro_rules! partial_metadata {
    ($(#[$attribute:meta])* $visibility:vis struct $name:ident { $($fields:tt)* }) => {
        $(#[$attribute])*
        #[derive(Debug, Default, ::serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        $visibility struct $name {
            pub namespace: Box<str>,
            pub name: Box<str>,
            pub uid: Box<str>,
            pub resource_version: Box<str>,
            $($fields)*
        }

        impl $crate::follow::PartialMetadata for $name {
            fn identity(&self) -> $crate::follow::Identity {
                $crate::follow::Identity {
                    namespace: self.namespace.clone(),
                    name: self.name.clone(),
                    uid: self.uid.clone(),
                    resource_version: self.resource_version.clone(),
                }
            }

            fn resource_version(&self) -> &str {
                &self.resource_version
            }
        }
    };
}

/// A subset of an object's fields. Every field needs a default, because a bookmark has only a resource version.
pub trait PartialObject: DeserializeOwned + Send + 'static {
    fn metadata(&self) -> &impl PartialMetadata;

    fn identity(&self) -> Identity {
        self.metadata().identity()
    }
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

/// Lists and watches until the receiver is dropped. `wrap` converts each delta into the channel's message type, so that
/// several resources can share one channel. A full channel pauses the watch. A resource that the server does not serve
/// counts as empty.
pub async fn follow<T: PartialObject, M: Send>(
    client: Client,
    resource: Resource<'static>,
    field_selector: &str,
    sender: mpsc::Sender<M>,
    wrap: fn(Delta<T>) -> M,
) {
    let selection = Selection { field_selector: field_selector.to_owned(), ..Selection::default() };
    let mut follower = Follower { sender, wrap, known: Known::default(), unlisted: Known::default() };
    list_watch::run(&client, resource, &selection, &mut follower).await;
}

struct Follower<T, M> {
    sender: mpsc::Sender<M>,
    wrap: fn(Delta<T>) -> M,
    known: Known,
    /// Objects that were known when the current list began and have not appeared in it yet.
    unlisted: Known,
}

/// The objects that the receiver has been told of.
#[derive(Debug, Default)]
struct Known(HashSet<Record>);

/// The identity of a known object, as `namespace/name/uid`. It is a single string to save allocations, since there is a
/// record for every object. Equality and hashing ignore the UID.
#[derive(Debug)]
struct Record(Box<str>);

impl Record {
    fn new(id: &Identity) -> Record {
        Record([&*id.namespace, &id.name, &id.uid].join("/").into())
    }

    /// Splits the record into namespace, name and UID. Neither a namespace nor a name can contain a slash.
    fn parts(&self) -> [&str; 3] {
        let mut parts = self.0.splitn(3, '/');
        std::array::from_fn(|_| parts.next().unwrap_or_default())
    }

    fn namespace_and_name(&self) -> [&str; 2] {
        let [namespace, name, _] = self.parts();
        [namespace, name]
    }

    fn identity(&self) -> Identity {
        let [namespace, name, uid] = self.parts();
        Identity { namespace: namespace.into(), name: name.into(), uid: uid.into(), resource_version: Box::default() }
    }
}

impl PartialEq for Record {
    fn eq(&self, other: &Record) -> bool {
        self.namespace_and_name() == other.namespace_and_name()
    }
}

impl Eq for Record {}

impl Hash for Record {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.namespace_and_name().hash(state);
    }
}

impl Known {
    /// Records an object. If an earlier object had the same name but another UID, returns the identity of that earlier
    /// object.
    fn applied(&mut self, id: Identity) -> Option<Identity> {
        let old = self.0.replace(Record::new(&id))?;
        let [_, _, uid] = old.parts();
        if *uid == *id.uid { None } else { Some(Identity { uid: uid.into(), ..id }) }
    }

    fn remove(&mut self, id: &Identity) -> Option<Record> {
        self.0.take(&Record::new(id))
    }
}

impl<T: PartialObject, M: Send> Sink for Follower<T, M> {
    type Object = T;

    fn decoder(&self) -> Decode<T> {
        Arc::new(|json| nulls::from_slice(json))
    }

    fn version(object: &T) -> &str {
        object.metadata().resource_version()
    }

    fn begin(&mut self) {
        // Add to `unlisted` instead of replacing it, because it still has entries if the previous list failed halfway.
        self.unlisted.0.extend(self.known.0.drain());
    }

    async fn page(&mut self, items: Vec<T>) {
        for item in items {
            // Restore the old record first, so that `applied` can detect a changed UID.
            if let Some(record) = self.unlisted.remove(&item.identity()) {
                self.known.0.insert(record);
            }
            self.applied(item).await;
        }
    }

    async fn end(&mut self, _version: &str) {
        for record in std::mem::take(&mut self.unlisted).0 {
            self.send(Delta::Deleted(record.identity())).await;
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
        // The new UID contains the record's separator, which must survive.
        assert_eq!(known.applied(id("2/3")), Some(id("1")));
        assert_eq!(known.applied(Identity { namespace: "n".into(), ..id("4") }), None);
        // Removal matches by namespace and name, whatever the UID.
        assert_eq!(known.remove(&id("")).map(|record| record.identity()), Some(id("2/3")));
    }
}
