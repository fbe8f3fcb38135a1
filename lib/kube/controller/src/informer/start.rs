//! The two ways to start an informer: [`Informer::builder`] for a typed object, and [`Informer::start`] for JSON trees.

use std::sync::Arc;

use api_types::{Meta, Object};
use apimachinery::field_mask::{FieldMask, WITHOUT_MANAGED_FIELDS};
use client::list_watch::{self, Selection};
use client::{Client, Resource};
use daemon::task;
use parking_lot::RwLock;
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::cache::Cache;
use super::reflector::{Codec, Reflector};
use super::{IndexFunc, Informer};

/// Selects the objects of a typed informer. By default it caches all objects of `T`, in all namespaces.
#[must_use]
pub struct InformerBuilder<T> {
    client: Client,
    resource: Resource<'static>,
    selection: Selection,
    codec: Codec<T>,
    trim: Option<fn(&mut T)>,
    index: Option<IndexFunc<T>>,
}

impl<T: Object> Informer<T> {
    /// Begins to describe an informer for the resource of `T`.
    pub fn builder(client: &Client) -> InformerBuilder<T> {
        InformerBuilder {
            client: client.clone(),
            resource: T::RESOURCE,
            selection: Selection::default(),
            codec: Codec::typed(),
            trim: None,
            index: None,
        }
    }
}

impl<T: Meta> InformerBuilder<T> {
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.selection.namespace = Some(namespace.into());
        self
    }

    /// Sets a label selector in query syntax, such as `app=web`.
    pub fn labels(mut self, selector: impl Into<String>) -> Self {
        self.selection.label_selector = selector.into();
        self
    }

    /// Sets a field selector in query syntax, such as `spec.nodeName=a`.
    pub fn fields(mut self, selector: impl Into<String>) -> Self {
        self.selection.field_selector = selector.into();
        self
    }

    /// Changes each object before it is cached, for example to drop its annotations.
    pub fn trim(mut self, trim: fn(&mut T)) -> Self {
        self.trim = Some(trim);
        self
    }

    /// Sets the function that names the keys under which [`Informer::by_index`] finds an object.
    pub fn index(mut self, index: IndexFunc<T>) -> Self {
        self.index = Some(index);
        self
    }

    /// Spawns the task that lists and watches the resource.
    pub fn start(self) -> Informer<T> {
        let cache = Cache::new(self.index, None);
        self.start_with(cache)
    }

    fn start_with(self, cache: Cache<T>) -> Informer<T> {
        let InformerBuilder { client, resource, selection, codec, trim, .. } = self;
        let text_storage = cache.text_storage.clone();
        // A list is collected in this second, empty cache until it is complete.
        let listed = cache.emptied();
        let cache = Arc::new(RwLock::new(cache));
        let (sender, revision) = watch::channel(None);
        let mut reflector = Reflector { resource, codec, trim, cache: Arc::clone(&cache), listed, revision: sender };
        let name = format!("informer: {}", resource.plural);
        let task = tokio::spawn(task::lasting(&name, async move {
            // A compact cache stores objects as JSON text, and periodically frees the recently decoded copies.
            let expiring = async {
                match &text_storage {
                    Some(storage) => storage.expire().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = list_watch::run(&client, resource, &selection, &mut reflector) => {}
                never = expiring => match never {},
            }
        }));
        Informer { cache, revision, task: Arc::new(AbortOnDropHandle::new(task)) }
    }
}

/// Selects the objects that an informer of JSON trees caches, and how it stores them.
#[derive(Clone, Debug, Default)]
pub struct InformerParams {
    /// `None` selects all namespaces.
    pub namespace: Option<String>,
    /// A label selector in query syntax.
    pub label_selector: String,
    /// A field selector in query syntax.
    pub field_selector: String,
    /// The fields to decode, by default all but `managedFields`. A mask is cheaper than `trim`. If the mask drops any
    /// other field, the object must never be sent back in an update.
    pub mask: Option<&'static FieldMask>,
    /// Removes unused fields from each object to save memory. A trimmed object must never be sent back in an update.
    pub trim: Option<fn(&mut Value)>,
    /// Stores JSON text instead of trees, which saves memory if there are many objects that are rarely read. Each read
    /// must decode the text, which takes a few microseconds, unless the object has just changed or been read. Once the
    /// cache is large, the text is compressed.
    pub compact: bool,
    /// Names the keys under which [`Informer::by_index`] finds an object.
    pub index: Option<IndexFunc>,
}

impl Informer<Value> {
    /// Starts an informer of JSON trees. It is for callers that learn the kind at run time, or that must preserve the
    /// fields that they do not know. Others should use [`Informer::builder`].
    pub fn start(client: Client, resource: Resource<'static>, params: InformerParams) -> Self {
        let InformerParams { namespace, label_selector, field_selector, mask, trim, compact, index } = params;
        let selection = Selection { namespace, label_selector, field_selector };
        let codec = Codec::untyped(mask.unwrap_or(&WITHOUT_MANAGED_FIELDS));
        let builder = InformerBuilder { client, resource, selection, codec, trim, index };
        builder.start_with(Cache::new(index, compact.then(Arc::default)))
    }
}
