//! Lets the lists and watches of a resource that is not cached share the objects that they have yet to send. Clients
//! that do not read could otherwise each hold a copy of all.

use super::codec::Stored;
use api_resources::resource::{Name, Resource};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Entries of objects that were sent are removed at most this often.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// By API group and revision.
type Objects = HashMap<(Name, i64), Weak<Stored>>;

#[derive(Default)]
pub struct Interner(Mutex<(Objects, Option<Instant>)>);

impl Interner {
    /// Returns an equal object that is still in use, or else this one.
    pub fn intern(&self, res: &Resource, object: Arc<Stored>) -> Arc<Stored> {
        let (objects, swept) = &mut *self.0.lock();
        if swept.is_none_or(|at| at.elapsed() > SWEEP_INTERVAL) {
            objects.retain(|_, object| object.strong_count() > 0);
            objects.shrink_to_fit();
            *swept = Some(Instant::now());
        }
        let known = objects.entry((res.gvr.group.clone(), object.revision)).or_default();
        known.upgrade().filter(|known| known.json() == object.json()).unwrap_or_else(|| {
            *known = Arc::downgrade(&object);
            object
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::codec;
    use serde_json::json;

    #[test]
    fn equal_objects_are_shared_but_not_kept() {
        let res = crate::testing::lookup("", "v1", "events").expect("a built-in resource");
        let interner = Interner::default();
        let read = |name| interner.intern(res, Arc::new(codec::encode(res, json!({"metadata": {"name": name}}), 7)));
        let first = read("a");
        assert!(Arc::ptr_eq(&first, &read("a")));
        assert_eq!((Arc::strong_count(&first), read("b").name.as_str()), (1, "b"));
    }
}
