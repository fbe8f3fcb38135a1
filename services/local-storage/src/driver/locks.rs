//! The locks that serialize the driver's operations on each volume and snapshot. They are kept as a set of the IDs that
//! are locked, so a free lock takes no memory.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use storage_api::Kind;
use tokio::sync::Notify;

/// The kind and the ID of a volume or snapshot.
pub type Key = (Kind, String);

#[derive(Default)]
pub struct Locks {
    held: Mutex<BTreeSet<Key>>,
    released: Notify,
}

/// Releases its locks when it is dropped.
pub struct Guard {
    locks: Arc<Locks>,
    keys: Vec<Key>,
}

impl Locks {
    /// Waits until all keys are free, and then locks them at once. Locking them one by one could deadlock.
    pub async fn lock(self: &Arc<Self>, keys: Vec<Key>) -> Guard {
        loop {
            // The future is created before the check, so that a release right after the check is not missed.
            let released = self.released.notified();
            {
                let mut held = self.held.lock();
                if !keys.iter().any(|key| held.contains(key)) {
                    held.extend(keys.iter().cloned());
                    return Guard { locks: Arc::clone(self), keys };
                }
            }
            released.await;
        }
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.locks.held.lock().retain(|key| !self.keys.contains(key));
        self.locks.released.notify_waiters();
    }
}
