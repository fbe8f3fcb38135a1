//! Subscriptions to an informer, which report each change of its cache.

use std::sync::Arc;

use serde_json::Value;
use tokio::sync::mpsc;

use super::cached_object::CachedObject;

/// A change of an informer's cache.
#[derive(Debug)]
pub enum Change<T = Value> {
    /// The object was added (`old` is `None`) or updated.
    Applied { old: Option<Arc<T>>, new: Arc<T> },
    /// The last known state of a deleted object.
    Deleted(Arc<T>),
}

impl<T> Change<T> {
    /// Returns the latest known state of the object.
    pub fn object(&self) -> &Arc<T> {
        match self {
            Change::Applied { new, .. } => new,
            Change::Deleted(last) => last,
        }
    }

    /// Returns the previous state of the object if the change is an update.
    pub fn old(&self) -> Option<&Arc<T>> {
        match self {
            Change::Applied { old, .. } => old.as_ref(),
            Change::Deleted(_) => None,
        }
    }
}

impl<T> Clone for Change<T> {
    fn clone(&self) -> Self {
        match self {
            Change::Applied { old, new } => Change::Applied { old: old.clone(), new: Arc::clone(new) },
            Change::Deleted(last) => Change::Deleted(Arc::clone(last)),
        }
    }
}

/// An entry in a subscriber's queue.
pub(super) enum Notification<T> {
    /// An object that is new to the subscriber. A whole cache can be queued at once, so an object that is stored as
    /// text is decoded only when the subscriber receives it.
    Listed(CachedObject<T>),
    Changed(Change<T>),
}

impl<T> Notification<T> {
    fn into_change(self) -> Change<T> {
        match self {
            Notification::Listed(cached) => Change::Applied { old: None, new: cached.object() },
            Notification::Changed(change) => change,
        }
    }
}

/// A subscription to all changes of a cache, in order. Its queue is unbounded, so the subscriber must keep reading.
#[derive(Debug)]
pub struct Changes<T = Value>(pub(super) mpsc::UnboundedReceiver<Notification<T>>);

impl<T> Changes<T> {
    /// Waits for the next change. Returns `None` once the informer has stopped. This method is cancel safe.
    pub async fn recv(&mut self) -> Option<Change<T>> {
        self.0.recv().await.map(Notification::into_change)
    }

    /// Returns a pending change without waiting.
    ///
    /// # Errors
    /// `Empty` if no change is pending, `Disconnected` if the informer has also stopped.
    pub fn try_recv(&mut self) -> Result<Change<T>, mpsc::error::TryRecvError> {
        self.0.try_recv().map(Notification::into_change)
    }
}
