//! The representation of an object in an informer's cache.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::Value;

/// How often the process has read a cached object. It shows a controller whose work grows with the cluster.
pub(crate) static READS: AtomicU64 = AtomicU64::new(0);

/// An immutable object that is cheap to clone.
#[derive(Clone, Debug)]
pub(crate) enum CachedObject {
    /// A tree that all readers share.
    Tree(Arc<Value>),
    /// JSON text, about a tenth of the tree's size. Every read decodes it.
    Text(Arc<str>),
}

impl CachedObject {
    pub(crate) fn new(object: &Arc<Value>, compact: bool) -> Self {
        if compact { CachedObject::Text(object.to_string().into()) } else { CachedObject::Tree(Arc::clone(object)) }
    }

    /// Returns the tree, decoding it if necessary.
    pub(crate) fn object(&self) -> Arc<Value> {
        READS.fetch_add(1, Ordering::Relaxed);
        match self {
            CachedObject::Tree(tree) => Arc::clone(tree),
            CachedObject::Text(text) => Arc::new(tree(text)),
        }
    }

    /// Tests for a JSON fragment. False positives are possible, false negatives are not.
    pub(crate) fn may_contain(&self, json: &str) -> bool {
        match self {
            CachedObject::Tree(_) => true,
            CachedObject::Text(text) => text.contains(json),
        }
    }

    /// Returns the heap address, which is unique and stable while the object is cached.
    pub(crate) fn address(&self) -> usize {
        match self {
            CachedObject::Tree(tree) => Arc::as_ptr(tree).addr(),
            CachedObject::Text(text) => text.as_ptr().addr(),
        }
    }
}

#[expect(clippy::expect_used, reason = "the text was written from a tree that the same parser had read")]
fn tree(text: &str) -> Value {
    serde_json::from_str(text).expect("cached JSON is valid")
}
