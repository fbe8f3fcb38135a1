//! The representation of an object in an informer's cache.

use std::any::Any;
use std::borrow::Cow;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use apimachinery::field_mask::FieldMask;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

use client::compression::{Compressed, Compressor};

/// How often the process has read a cached object. It shows a controller whose work grows with the cluster.
pub(crate) static READS: AtomicU64 = AtomicU64::new(0);
/// How many of those reads had to decode text.
pub(crate) static DECODINGS: AtomicU64 = AtomicU64::new(0);

/// The text of the objects that an informer keeps as trees too, in bytes.
const RECENT_BYTES: usize = 512 << 10;
/// The time for which it does so.
const RECENT_DURATION: Duration = Duration::from_secs(3);

/// An object in an informer's cache. It is immutable and cheap to clone.
#[derive(Clone)]
pub struct CachedObject(Form);

#[derive(Clone)]
enum Form {
    /// A tree that all readers share.
    Tree(Arc<Value>),
    /// JSON text, about a tenth of the tree's size.
    Text(Arc<Text>),
}

struct Text {
    json: Json,
    /// The last tree, while a reader or `texts` holds it.
    tree: Mutex<Weak<Value>>,
    /// See [`CachedObject::typed`].
    typed: OnceLock<Arc<dyn Any + Send + Sync>>,
    texts: Arc<Texts>,
}

enum Json {
    Plain(Box<[u8]>),
    Compressed(Compressed),
}

/// What the texts of one informer share.
#[derive(Default)]
pub(crate) struct Texts {
    /// The trees that were made last. An object is read many times when it or one of its siblings changes, and then
    /// not for days, so this spares most decoding at little cost.
    recent: Mutex<Trees>,
    added: Notify,
    /// The length of all.
    bytes: AtomicU64,
    compressor: Mutex<Compressor>,
}

#[derive(Default)]
struct Trees {
    /// Each with the size of its text.
    trees: VecDeque<(Arc<Value>, usize)>,
    total: usize,
}

impl Texts {
    fn add(&self, tree: &Arc<Value>, size: usize) {
        let Trees { trees, total } = &mut *self.recent.lock();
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
            let _freed_without_the_lock = std::mem::take(&mut *self.recent.lock());
        }
    }
}

impl CachedObject {
    /// Keeps the object as one of `texts`, or else as a tree.
    pub(crate) fn new(object: &Arc<Value>, texts: Option<&Arc<Texts>>) -> Self {
        let Some(texts) = texts else { return CachedObject(Form::Tree(Arc::clone(object))) };
        let text = serde_json::to_vec(&**object).unwrap_or_default();
        texts.add(object, text.len());
        let total = texts.bytes.fetch_add(text.len() as u64, Ordering::Relaxed);
        // Copied, since shrinking would leave it in a larger size class.
        let plain = || Json::Plain(text.as_slice().into());
        let json = texts.compressor.lock().compress(&text, total).map_or_else(plain, Json::Compressed);
        let tree = Mutex::new(Arc::downgrade(object));
        CachedObject(Form::Text(Arc::new(Text { json, tree, typed: OnceLock::new(), texts: Arc::clone(texts) })))
    }

    /// Returns the tree, decoding it if necessary.
    pub fn object(&self) -> Arc<Value> {
        READS.fetch_add(1, Ordering::Relaxed);
        match &self.0 {
            Form::Tree(tree) => Arc::clone(tree),
            Form::Text(text) => text.tree(),
        }
    }

    /// Returns it as a struct. An object that is kept as text also keeps the first type that is asked for, so it is
    /// parsed once however often it is read.
    pub fn typed<T: for<'a> From<&'a Value> + Send + Sync + 'static>(&self) -> Arc<T> {
        let parse = || Arc::new(T::from(&self.object()));
        let Form::Text(text) = &self.0 else { return parse() };
        READS.fetch_add(1, Ordering::Relaxed);
        let kept = text.typed.get_or_init(|| Arc::new(T::from(&text.tree())));
        Arc::clone(kept).downcast().unwrap_or_else(|_| parse())
    }

    /// Tests for a JSON fragment. False positives are possible, false negatives are not.
    pub(crate) fn may_contain(&self, json: &str) -> bool {
        match &self.0 {
            Form::Tree(_) => true,
            Form::Text(text) => memchr::memmem::find(&text.json(), json.as_bytes()).is_some(),
        }
    }

    /// Returns the heap address, which is unique and stable while the object is cached.
    pub(crate) fn address(&self) -> usize {
        match &self.0 {
            Form::Tree(tree) => Arc::as_ptr(tree).addr(),
            Form::Text(text) => Arc::as_ptr(text).addr(),
        }
    }
}

impl std::fmt::Debug for CachedObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.object().fmt(f)
    }
}

impl std::fmt::Debug for Texts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} bytes of text", self.bytes)
    }
}

impl Text {
    fn json(&self) -> Cow<'_, [u8]> {
        match &self.json {
            Json::Plain(json) => Cow::Borrowed(json),
            Json::Compressed(json) => Cow::Owned(json.json()),
        }
    }

    #[expect(clippy::expect_used, reason = "the text was written from a tree that the same parser had read")]
    fn tree(&self) -> Arc<Value> {
        let mut last = self.tree.lock();
        last.upgrade().unwrap_or_else(|| {
            DECODINGS.fetch_add(1, Ordering::Relaxed);
            let json = self.json();
            let tree = Arc::new(FieldMask::Keep.decode(&json).expect("cached JSON is valid"));
            *last = Arc::downgrade(&tree);
            self.texts.add(&tree, json.len());
            tree
        })
    }
}

impl Drop for Text {
    fn drop(&mut self) {
        let len = match &self.json {
            Json::Plain(json) => json.len(),
            Json::Compressed(json) => json.json_len(),
        };
        self.texts.bytes.fetch_sub(len as u64, Ordering::Relaxed);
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

    #[test]
    fn a_large_resource_is_compressed_and_counted_while_it_lasts() {
        let texts = Arc::default();
        let object = |number: usize| Arc::new(json!({"common": "x".repeat(4000), "number": number}));
        let all: Vec<_> = (0..3000).map(|number| CachedObject::new(&object(number), Some(&texts))).collect();
        assert!(matches!(&all[2700].0, Form::Text(text) if matches!(text.json, Json::Compressed(_))));
        assert_eq!(all[2700].object(), object(2700));
        assert!(all[2700].may_contain(r#""number":2700"#) && !all[2700].may_contain(r#""number":1"#));
        drop(all);
        assert_eq!(texts.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_struct_is_parsed_once() {
        struct Field<const N: usize>(Value);
        impl<const N: usize> From<&Value> for Field<N> {
            fn from(object: &Value) -> Self {
                Field(object[N].clone())
            }
        }
        let cached = CachedObject::new(&Arc::new(json!(["a", "b"])), Some(&Arc::default()));
        assert!(Arc::ptr_eq(&cached.typed::<Field<0>>(), &cached.typed()));
        assert_eq!(json!([cached.typed::<Field<0>>().0, cached.typed::<Field<1>>().0]), json!(["a", "b"]));
    }
}
