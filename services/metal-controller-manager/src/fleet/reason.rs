//! The reasons and messages that the fleet controller and the autoscaler put into conditions and Events.

use api_types::Object;
use client::{Client, EventQueue, EventRecorder};
use tracing::info;

/// Explains a state or a decision. It also serves as the error of checks that block an action.
#[derive(Clone, Debug, PartialEq)]
pub struct Reason {
    /// One word in CamelCase, for the field `reason` of a condition or an Event.
    pub name: &'static str,
    pub message: String,
}

pub fn reason(name: &'static str, message: impl Into<String>) -> Reason {
    Reason { name, message: message.into() }
}

/// The content of a Kubernetes Event.
#[derive(Clone, Debug, PartialEq)]
pub struct Event {
    /// The Event's type, which is `Normal` or `Warning`.
    pub kind: &'static str,
    pub reason: Reason,
}

impl Event {
    pub fn normal(name: &'static str, message: impl Into<String>) -> Self {
        Event { kind: "Normal", reason: reason(name, message) }
    }

    pub fn warning(name: &'static str, message: impl Into<String>) -> Self {
        Event { kind: "Warning", reason: reason(name, message) }
    }
}

/// Sends the Events of one component to the API server in the background.
#[derive(Clone)]
pub struct Events {
    recorder: EventRecorder,
    queue: EventQueue,
}

impl Events {
    pub fn start(client: &Client, component: &'static str) -> Self {
        Events { recorder: EventRecorder::new(client.clone(), component, None), queue: EventQueue::start() }
    }

    /// Returns a sender with a separate queue, so that a flood of its Events cannot fill the queue of `self`.
    pub fn with_own_queue(&self) -> Self {
        Events { recorder: self.recorder.clone(), queue: EventQueue::start() }
    }

    /// Logs an Event about a Machine or a pool, and sends it.
    pub fn log_and_send<T: Object>(&self, object: &T, event: Event) {
        let Reason { name, message } = &event.reason;
        info!(kind = T::RESOURCE.kind, name = object.metadata().name, reason = name, "{message}");
        self.send(&object.identity(), event);
    }

    /// Sends an Event about an object, of which only the kind and the identifying metadata are read.
    pub fn send(&self, object: &serde_json::Value, event: Event) {
        self.queue.note(&self.recorder, object, event.kind, event.reason.name, event.reason.message);
    }
}
