//! The state of an in-place resize (KEP-1287) as reported in the pod status. Pure.

use serde_json::{Value, json};

use crate::pod::Container;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resize {
    /// Set while the desired resources are not allocated.
    pub pending: Option<Pending>,
    /// Set while the allocated resources are being applied; holds the last error, if any.
    pub progress: Option<Option<String>>,
}

/// Reason and message of the `PodResizePending` condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pending {
    /// May fit once other pods are gone.
    Deferred(String),
    /// Can never be granted on this node.
    Infeasible(String),
}

impl Resize {
    /// Returns the resize conditions as (type, reason, message).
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

/// Returns `allocatedResources` and `resources` for a container status.
pub fn status_resources(container: &Container, settled: bool, before: Option<&Value>) -> (Value, Value) {
    let r = &container.resources;
    let mut actual = json!({});
    if !r.requests.is_empty() {
        actual["requests"] = json!(r.requests);
    }
    if !r.limits.is_empty() {
        actual["limits"] = json!(r.limits);
    }
    let allocated = if r.requests.is_empty() { Value::Null } else { json!(r.requests) };
    // Keep reporting the old resources until the runtime has applied the new ones.
    let known = before.map(|b| b["resources"].clone()).filter(|known| !settled && known.is_object());
    (allocated, known.unwrap_or(actual))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_reports_old_resources_until_resize_is_applied() {
        let container: Container = serde_json::from_value(json!({"resources": {"requests": {"cpu": "2"}}})).unwrap();
        let before = json!({"resources": {"requests": {"cpu": "1"}}});
        assert_eq!(
            status_resources(&container, false, Some(&before)),
            (json!({"cpu": "2"}), before["resources"].clone())
        );
        assert_eq!(status_resources(&container, true, Some(&before)).1, json!({"requests": {"cpu": "2"}}));
    }
}
