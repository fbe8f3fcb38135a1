//! Asynchronous event recording for controllers.

use client::{EventQueue, EventRecorder};
use serde_json::Value;

/// An event recorder with its own background queue.
#[derive(Clone)]
pub struct Events {
    recorder: EventRecorder,
    queue: EventQueue,
}

impl Events {
    pub fn new(recorder: EventRecorder) -> Self {
        Events { recorder, queue: EventQueue::start() }
    }

    /// Enqueues an event without waiting. `kind` is `Normal` or `Warning`.
    pub fn record(&self, object: &Value, kind: &'static str, reason: &str, message: String) {
        self.queue.note(&self.recorder, object, kind, reason, message);
    }
}
