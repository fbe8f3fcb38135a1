//! The state of an in-place resize (KEP-1287) as reported in the pod status. Pure.

use serde_json::{Value, json};

use crate::pod::Container;

/// How a resize stands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resize {
    /// Why the pod has not been given what it wants.
    pub pending: Option<Pending>,
    /// Whether containers are still to get what the pod was given, and what went wrong if something did.
    pub progress: Option<Option<String>>,
}

/// Why not, with the explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pending {
    /// When other pods are gone there may be room.
    Deferred(String),
    /// The node never has that much.
    Infeasible(String),
}

impl Resize {
    /// The conditions that tell it: type, reason and message.
    pub fn conditions(&self) -> Vec<(&'static str, &'static str, String)> {
        let pending = self.pending.as_ref().map(|pending| match pending {
            Pending::Deferred(message) => ("PodResizePending", "Deferred", message.clone()),
            Pending::Infeasible(message) => ("PodResizePending", "Infeasible", message.clone()),
        });
        let progress = self.progress.as_ref().map(|error| match error {
            Some(error) => ("PodResizeInProgress", "Error", error.clone()),
            None => ("PodResizeInProgress", "", String::new()),
        });
        pending.into_iter().chain(progress).collect()
    }
}

/// The amounts that a container's status shows: what it was given, and what it has.
pub fn shown(container: &Container, settled: bool, before: Option<&Value>) -> (Value, Value) {
    let r = &container.resources;
    let mut has = json!({});
    if !r.requests.is_empty() {
        has["requests"] = json!(r.requests);
    }
    if !r.limits.is_empty() {
        has["limits"] = json!(r.limits);
    }
    let given = if r.requests.is_empty() { Value::Null } else { json!(r.requests) };
    // Until the runtime has changed the container it has what it had.
    let known = before.map(|b| b["resources"].clone()).filter(|known| !settled && known.is_object());
    (given, known.unwrap_or(has))
}
