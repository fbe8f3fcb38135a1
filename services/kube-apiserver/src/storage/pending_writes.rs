//! Pending writes. When the store's watch returns the same bytes that this server wrote, the watch cache reuses the
//! writer's object. All other values are decoded.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::cacher::Cacher;
use super::codec::Stored;
use super::etcd::Entry;

/// A stored value and its decoded object.
type Sent = (Bytes, Arc<Stored>);

/// The latest value written to each key whose watch event is outstanding.
#[derive(Default)]
pub struct PendingWrites(Mutex<HashMap<Vec<u8>, Sent>>);

impl PendingWrites {
    /// Removes and returns the pending object if the entry's value is byte-identical.
    pub fn take(&self, entry: &Entry) -> Option<Stored> {
        let mut pending = self.0.lock();
        let (value, _) = pending.get(&*entry.key)?;
        if *value != entry.value {
            return None;
        }
        let (_, object) = pending.remove(&*entry.key)?;
        drop(pending);
        Some(Arc::unwrap_or_clone(object).with_revision(entry.mod_revision))
    }

    /// Discards all pending writes, after a relist.
    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

/// A write in flight. Dropping it uncommitted, on failure or cancellation, unregisters it.
pub struct PendingWrite {
    pub key: Vec<u8>,
    pub value: Bytes,
    pub object: Arc<Stored>,
    cacher: Option<Arc<Cacher>>,
}

impl PendingWrite {
    /// Registers the write with `cacher`. Without one, the cache decodes the value itself.
    pub fn new(key: Vec<u8>, value: Bytes, object: Stored, cacher: Option<Arc<Cacher>>) -> Self {
        let object = Arc::new(object);
        if let Some(cacher) = &cacher {
            cacher.pending.0.lock().insert(key.clone(), (value.clone(), object.clone()));
        }
        Self { key, value, object, cacher }
    }

    /// Marks the write as committed and returns the object at its revision.
    pub fn commit(mut self, revision: i64) -> Arc<Stored> {
        self.cacher = None;
        Arc::new(Stored::clone(&self.object).with_revision(revision))
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        let Some(cacher) = &self.cacher else { return };
        let mut pending = cacher.pending.0.lock();
        if pending.get(&self.key).is_some_and(|(_, object)| Arc::ptr_eq(object, &self.object)) {
            pending.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::storage::codec;
    use crate::testing::lookup;

    #[test]
    fn only_latest_pending_write_is_tracked() {
        let res = lookup("", "v1", "configmaps").expect("a built-in resource");
        let pending = PendingWrites::default();
        let send = |value: &'static str| {
            let object = codec::draft(res, &mut json!({"metadata": {"name": "m", "uid": value}}));
            pending.0.lock().insert(b"k".to_vec(), (value.into(), Arc::new(object)));
        };
        let observe = |value: &'static str| {
            let entry = Entry { key: "k".into(), value: value.into(), mod_revision: 7, ..Entry::default() };
            pending.take(&entry).map(|object| (object.uid(), object.revision))
        };
        assert_eq!(observe("a"), None);
        send("a");
        send("b");
        assert_eq!((observe("a"), observe("b")), (None, Some(("b".to_owned(), 7))));
        assert_eq!(observe("b"), None, "a second write of the same bytes is decoded");
    }
}
