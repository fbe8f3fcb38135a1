//! The representation of an object in an informer's cache.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use apimachinery::field_mask::FieldMask;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

/// How often the process has read a cached object. It shows a controller whose work grows with the cluster.
pub(crate) static READS: AtomicU64 = AtomicU64::new(0);

/// The text of the objects that an informer keeps as trees too, in bytes.
const RECENT_BYTES: usize = 512 << 10;
/// The time for which it does so.
const RECENT_DURATION: Duration = Duration::from_secs(3);

/// An immutable object that is cheap to clone.
#[derive(Clone, Debug)]
pub(crate) enum CachedObject {
    /// A tree that all readers share.
    Tree(Arc<Value>),
    /// JSON text, about a tenth of the tree's size.
    Text(Arc<Text>),
}

#[derive(Debug)]
pub(crate) struct Text {
    json: Box<str>,
    /// The last tree, while a reader or `recent` holds it.
    tree: Mutex<Weak<Value>>,
    recent: Arc<RecentTrees>,
}

/// Holds the trees that were made last. An object is read many times when it or one of its siblings changes, and then
/// not for days, so this spares most decoding at little cost.
#[derive(Debug, Default)]
pub(crate) struct RecentTrees {
    trees: Mutex<Trees>,
    added: Notify,
}

#[derive(Debug, Default)]
struct Trees {
    /// Each with the size of its text.
    trees: VecDeque<(Arc<Value>, usize)>,
    total: usize,
}

impl RecentTrees {
    fn add(&self, tree: &Arc<Value>, size: usize) {
        let Trees { trees, total } = &mut *self.trees.lock();
        if trees.is_empty() {
            self.added.notify_one();
        }
        trees.push_back((Arc::clone(tree), size));
        *total += size;
        while let Some((_, size)) = trees.pop_front_if(|_| *total > RECENT_BYTES) {
            *total -= size;
        }
    }

    /// Frees the trees a while after their first, so that an idle process holds none.
    pub(crate) async fn expire(&self) -> Infallible {
        loop {
            self.added.notified().await;
            tokio::time::sleep(RECENT_DURATION).await;
            let _freed_without_the_lock = std::mem::take(&mut *self.trees.lock());
        }
    }
}

impl CachedObject {
    /// Keeps the object as text if there is a place for its tree.
    pub(crate) fn new(object: &Arc<Value>, recent: Option<&Arc<RecentTrees>>) -> Self {
        let Some(recent) = recent else { return CachedObject::Tree(Arc::clone(object)) };
        // Copied, since shrinking would leave it in a larger size class.
        let json: Box<str> = serde_json::to_string(&**object).unwrap_or_default().as_str().into();
        recent.add(object, json.len());
        CachedObject::Text(Arc::new(Text {
            json,
            tree: Mutex::new(Arc::downgrade(object)),
            recent: Arc::clone(recent),
        }))
    }

    /// Returns the tree, decoding it if necessary.
    pub(crate) fn object(&self) -> Arc<Value> {
        READS.fetch_add(1, Ordering::Relaxed);
        match self {
            CachedObject::Tree(tree) => Arc::clone(tree),
            CachedObject::Text(text) => text.tree(),
        }
    }

    /// Tests for a JSON fragment. False positives are possible, false negatives are not.
    pub(crate) fn may_contain(&self, json: &str) -> bool {
        match self {
            CachedObject::Tree(_) => true,
            CachedObject::Text(text) => text.json.contains(json),
        }
    }

    /// Returns the heap address, which is unique and stable while the object is cached.
    pub(crate) fn address(&self) -> usize {
        match self {
            CachedObject::Tree(tree) => Arc::as_ptr(tree).addr(),
            CachedObject::Text(text) => Arc::as_ptr(text).addr(),
        }
    }
}

impl Text {
    #[expect(clippy::expect_used, reason = "the text was written from a tree that the same parser had read")]
    fn tree(&self) -> Arc<Value> {
        let mut last = self.tree.lock();
        last.upgrade().unwrap_or_else(|| {
            let tree = Arc::new(FieldMask::Keep.decode(self.json.as_bytes()).expect("cached JSON is valid"));
            *last = Arc::downgrade(&tree);
            self.recent.add(&tree, self.json.len());
            tree
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_tree_is_shared_until_others_displace_it_or_its_time_is_over() {
        let recent = Arc::default();
        let cache = |bytes: usize| CachedObject::new(&Arc::new(json!("x".repeat(bytes))), Some(&recent));
        let cached = cache(1);
        let tree = Arc::downgrade(&cached.object());
        assert!(Weak::ptr_eq(&tree, &Arc::downgrade(&cached.object())));
        cache(RECENT_BYTES);
        assert_eq!(tree.strong_count(), 0);
        let tree = Arc::downgrade(&cached.object());
        assert_eq!(tree.upgrade().as_deref(), Some(&json!("x")));
        let _ = tokio::time::timeout(2 * RECENT_DURATION, recent.expire()).await;
        assert_eq!(tree.strong_count(), 0);
    }
}
