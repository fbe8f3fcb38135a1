//! Copies the results of a list and watch into an informer's cache, like the reflector of client-go.

use std::sync::Arc;

use api_types::{Meta, Object};
use apimachinery::field_mask::FieldMask;
use client::follow::Identity;
use client::list_watch::{Decode, Sink};
use client::{Resource, nulls};
use parking_lot::RwLock;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::watch;

use super::cache::Cache;
use crate::ObjectRef;

/// The result of deserializing one object.
///
/// An object that does not fit `T` must not fail the watch, or a single bad object would stop all updates of the cache.
pub(super) enum Decoded<T> {
    Object(T),
    /// An object that does not fit `T`. The object of a bookmark event usually ends up as this variant, because it
    /// contains nothing but a resource version.
    Unreadable {
        identity: Identity,
        error: String,
    },
}

/// Describes how an informer turns the JSON of the API server into the objects that it caches.
pub(super) struct Codec<T> {
    pub decode: Decode<Decoded<T>>,
    /// Adds `apiVersion` and `kind` to a list item. The API server sends these fields only in watch events.
    pub complete_list_item: fn(&mut T, Resource<'_>),
}

impl<T: Object> Codec<T> {
    pub fn typed() -> Self {
        let decode = |json: &[u8]| match nulls::from_slice(json) {
            Ok(object) => Ok(Decoded::Object(object)),
            Err(error) => Ok(Decoded::Unreadable { identity: read_identity(json)?, error: error.to_string() }),
        };
        Codec { decode: Arc::new(decode), complete_list_item: |_, _| {} }
    }
}

impl Codec<Value> {
    pub fn untyped(mask: &'static FieldMask) -> Self {
        Codec {
            decode: Arc::new(move |json| mask.decode(json).map(Decoded::Object)),
            complete_list_item: |item, resource| {
                item["apiVersion"] = resource.api_version().into();
                item["kind"] = resource.kind.into();
            },
        }
    }
}

fn read_identity(json: &[u8]) -> serde_json::Result<Identity> {
    #[derive(Deserialize)]
    struct OnlyMetadata {
        metadata: Identity,
    }
    nulls::from_slice::<OnlyMetadata>(json).map(|object| object.metadata)
}

pub(super) struct Reflector<T> {
    pub resource: Resource<'static>,
    pub codec: Codec<T>,
    pub trim: Option<fn(&mut T)>,
    pub cache: Arc<RwLock<Cache<T>>>,
    /// Collects the items of the list in progress, and replaces `cache` when the list is complete.
    pub listed: Cache<T>,
    /// The revision that `cache` has reached, or `None` before the first list. Only a list notifies the receivers.
    pub revision: watch::Sender<Option<u64>>,
}

impl<T: Meta> Reflector<T> {
    fn trimmed(&self, mut object: T) -> Arc<T> {
        if let Some(trim) = self.trim {
            trim(&mut object);
        }
        Arc::new(object)
    }
}

/// Takes an object out of a cache because its new state cannot be read, and records the reason.
fn mark_unreadable<T: Meta>(cache: &mut Cache<T>, resource: Resource<'_>, identity: &Identity, error: String) {
    let object = ObjectRef::new(&identity.namespace, &identity.name);
    tracing::warn!(kind = resource.kind, %object, error, "ignoring an object that this release cannot read");
    cache.remove_by_name(&object);
    cache.unreadable.insert(object, error);
}

impl<T: Meta> Sink for Reflector<T> {
    type Object = Decoded<T>;

    fn decoder(&self) -> Decode<Decoded<T>> {
        Arc::clone(&self.codec.decode)
    }

    fn version(decoded: &Decoded<T>) -> &str {
        match decoded {
            Decoded::Object(object) => object.resource_version(),
            Decoded::Unreadable { identity, .. } => &identity.resource_version,
        }
    }

    fn begin(&mut self) {
        self.listed = self.listed.emptied();
    }

    async fn page(&mut self, items: Vec<Decoded<T>>) {
        for item in items {
            match item {
                Decoded::Object(mut object) => {
                    (self.codec.complete_list_item)(&mut object, self.resource);
                    let object = self.trimmed(object);
                    self.listed.apply(object);
                }
                Decoded::Unreadable { identity, error } => {
                    mark_unreadable(&mut self.listed, self.resource, &identity, error);
                }
            }
        }
    }

    async fn end(&mut self, version: &str) {
        let empty = self.listed.emptied();
        self.cache.write().replace(std::mem::replace(&mut self.listed, empty));
        self.revision.send_replace(Some(version.parse().unwrap_or_default()));
    }

    fn advanced(&mut self, version: &str) {
        self.revision.send_if_modified(|revision| {
            *revision = Some(version.parse().unwrap_or_default());
            false
        });
    }

    /// Called if the API server does not serve the resource. The cache then stays unsynced.
    async fn absent(&mut self) {}

    async fn applied(&mut self, decoded: Decoded<T>) {
        match decoded {
            Decoded::Object(object) => {
                let object = self.trimmed(object);
                self.cache.write().apply(object);
            }
            Decoded::Unreadable { identity, error } => {
                mark_unreadable(&mut self.cache.write(), self.resource, &identity, error);
            }
        }
    }

    async fn deleted(&mut self, decoded: Decoded<T>) {
        match decoded {
            Decoded::Object(object) => {
                let object = self.trimmed(object);
                self.cache.write().remove(object);
            }
            Decoded::Unreadable { identity, .. } => {
                self.cache.write().remove_by_name(&ObjectRef::new(&identity.namespace, &identity.name));
            }
        }
    }

    /// Always false, because dropping the last handle of the informer aborts its task.
    fn is_closed(&self) -> bool {
        false
    }
}
