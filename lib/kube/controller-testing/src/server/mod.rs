//! The in-memory API server.
//!
//! [`objects`] stores the objects, [`kinds`] knows the rules of each resource, [`handler`] and [`watch`] speak the
//! API's protocol, and [`link`] injects the faults between a client and the server.

mod handler;
mod kinds;
mod link;
mod objects;
mod watch;

use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

pub(crate) use self::link::Link;
pub(crate) use self::objects::{ObjectKey, Part};
pub use self::objects::{Objects, Snapshot};
use crate::faults::Injector;

type Invariant = Box<dyn FnMut(&Objects) + Send>;

pub(crate) struct Server {
    pub objects: Mutex<Objects>,
    pub injector: Mutex<Injector>,
    pub invariants: Mutex<Vec<Invariant>>,
    /// Signals each change of an object other than a Lease or an Event.
    pub changes: tokio::sync::watch::Sender<()>,
    requests: AtomicUsize,
}

impl Server {
    pub fn new(seed: u64) -> Self {
        Server {
            objects: Mutex::default(),
            injector: Mutex::new(Injector::new(seed)),
            invariants: Mutex::default(),
            changes: tokio::sync::watch::Sender::new(()),
            requests: AtomicUsize::new(0),
        }
    }

    pub fn random(&self, limit: usize) -> usize {
        self.injector.lock().random.below(limit)
    }

    pub fn request_count(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// Runs one operation on the objects. If the operation has changed an object other than a Lease or an Event, checks
    /// the invariants and signals the change.
    pub fn write<R>(&self, operation: impl FnOnce(&mut Objects) -> R) -> R {
        let mut objects = self.objects.lock();
        let changes_before = objects.foreground_changes();
        let result = operation(&mut objects);
        if objects.foreground_changes() != changes_before {
            for check in self.invariants.lock().iter_mut() {
                check(&objects);
            }
            self.changes.send_replace(());
        }
        result
    }
}

/// A request that the API server refuses, with the fields of its `Status`.
#[derive(Debug)]
pub(crate) struct ApiError {
    code: u16,
    reason: &'static str,
    message: String,
}

impl ApiError {
    fn new(code: u16, reason: &'static str, message: impl ToString) -> Self {
        ApiError { code, reason, message: message.to_string() }
    }

    fn invalid(message: impl ToString) -> Self {
        ApiError::new(422, "Invalid", message)
    }

    fn to_status(&self) -> serde_json::Value {
        let ApiError { code, reason, message } = self;
        serde_json::json!({"kind": "Status", "status": "Failure", "code": code, "reason": reason, "message": message})
    }
}
