//! Controller expectations: creations and deletions that the informer has not observed yet. Acting on a stale cache
//! would repeat them, so an owner waits until its expectations are satisfied. They are tracked by object UID.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use apimachinery::meta;
use parking_lot::Mutex;
use serde_json::Value;

/// Expectations expire, because the informer can miss an object that is created and deleted between two lists.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Pending expectations by owner. The controller chooses whether a UID or a key identifies an owner.
#[derive(Default)]
pub struct Expectations(Mutex<State>);

#[derive(Default)]
struct State {
    by_owner: HashMap<String, HashMap<String, Pending>>,
    owner_of: HashMap<String, String>,
}

struct Pending {
    deletion: bool,
    since: Instant,
}

impl Expectations {
    pub fn expect_creation(&self, owner: &str, uid: &str, now: Instant) {
        self.0.lock().add(owner, uid, Pending { deletion: false, since: now });
    }

    pub fn expect_deletion(&self, owner: &str, uid: &str, now: Instant) {
        self.0.lock().add(owner, uid, Pending { deletion: true, since: now });
    }

    /// Satisfies an expected creation, or an expected deletion if the object is terminating.
    pub fn observe(&self, object: &Value) {
        let uid = meta::uid(object);
        let mut state = self.0.lock();
        let Some(of) = state.owner_of.get(uid) else { return };
        let pending = state.by_owner.get(of).and_then(|objects| objects.get(uid));
        if pending.is_some_and(|p| !p.deletion || meta::deletion_timestamp(object).is_some()) {
            state.remove(uid);
        }
    }

    /// Removes the expectation for an object that was deleted or needs no further waiting.
    pub fn remove(&self, uid: &str) {
        self.0.lock().remove(uid);
    }

    /// Removes all expectations of a deleted owner.
    pub fn forget(&self, owner: &str) {
        let mut state = self.0.lock();
        for uid in state.by_owner.remove(owner).unwrap_or_default().into_keys() {
            state.owner_of.remove(&uid);
        }
    }

    /// Returns the time until the owner's expectations expire, or `None` if they are satisfied.
    pub fn pending(&self, owner: &str, now: Instant) -> Option<Duration> {
        let mut state = self.0.lock();
        let objects = state.by_owner.get(owner)?;
        let age = |p: &Pending| now.saturating_duration_since(p.since);
        let missed: HashSet<String> =
            objects.iter().filter(|(_, p)| age(p) >= TIMEOUT).map(|(uid, _)| uid.clone()).collect();
        for uid in missed {
            state.remove(&uid);
        }
        let objects = state.by_owner.get(owner)?;
        objects.values().map(|p| TIMEOUT.saturating_sub(age(p))).max()
    }
}

impl State {
    fn add(&mut self, owner: &str, uid: &str, pending: Pending) {
        self.by_owner.entry(owner.to_owned()).or_default().insert(uid.to_owned(), pending);
        self.owner_of.insert(uid.to_owned(), owner.to_owned());
    }

    fn remove(&mut self, uid: &str) {
        let Some(of) = self.owner_of.remove(uid) else { return };
        if let Some(objects) = self.by_owner.get_mut(&of) {
            objects.remove(uid);
            if objects.is_empty() {
                self.by_owner.remove(&of);
            }
        }
    }
}
