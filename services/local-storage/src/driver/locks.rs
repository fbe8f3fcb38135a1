//! A lock for each volume and snapshot, which takes no memory while it is free.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use storage_api::Kind;
use tokio::sync::Notify;

pub type Key = (Kind, String);

#[derive(Default)]
pub struct Locks {
    held: Mutex<BTreeSet<Key>>,
    released: Notify,
}

pub struct Guard {
    locks: Arc<Locks>,
    keys: Vec<Key>,
}

impl Locks {
    /// Takes all locks at once, so that no order of them can deadlock.
    pub async fn lock(self: &Arc<Self>, keys: Vec<Key>) -> Guard {
        loop {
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
