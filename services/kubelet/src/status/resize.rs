//! The state of an in-place resize (KEP-1287) as reported in the pod status. Pure.

use apimachinery::tree;
use component_helpers::resource::{Amount, InitContainer, ResourceList, aggregate};
use serde_json::{Value, json};

use crate::pod::{Container, Map, Pod, Resources};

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
    /// Takes up the resize that an earlier kubelet left unfinished, by the pod's status.
    pub fn resume(&mut self, status: &Value) {
        let found = tree::items(status, &["conditions"]).iter().find(|it| it["type"] == "PodResizeInProgress");
        self.progress = found.map(|it| it["message"].as_str().filter(|text| !text.is_empty()).map(str::to_owned));
    }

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

/// Returns the pod's own `allocatedResources` and `resources` (KEP-5419), unless they are empty. Both include overhead.
pub fn pod_resources(pod: &Pod, resize: &Resize) -> impl Iterator<Item = (String, Value)> {
    let requests = total(pod, |resources| &resources.requests, true);
    let limits = total(pod, |resources| &resources.limits, false);
    let is_set = |(_, value): &(&str, Value)| value.as_object().is_some_and(|fields| !fields.is_empty());
    let actual = match &pod.status["resources"] {
        before if resize.progress.is_some() && before.is_object() => before.clone(),
        _ => [("requests", requests.clone()), ("limits", limits)].into_iter().filter(is_set).collect(),
    };
    let fields = [("allocatedResources", requests), ("resources", actual)];
    fields.into_iter().filter(is_set).map(|(name, value)| (name.to_owned(), value))
}

/// Sums up one list of all containers. A pod has a limit only if it names one itself or each of its containers does.
fn total(pod: &Pod, list: fn(&Resources) -> &Map, are_requests: bool) -> Value {
    let parse = |amounts: &Map| -> ResourceList {
        amounts.iter().filter_map(|(name, text)| Some((name.clone(), text.parse().ok()?))).collect()
    };
    let of = |container: &Container| parse(list(&container.resources));
    let init = |container: &Container| InitContainer { amount: of(container), is_sidecar: container.is_sidecar() };
    let mut total = aggregate(pod.spec.init_containers.iter().map(init), pod.spec.containers.iter().map(of));
    total.retain(|name, _| {
        are_requests || pod.init_and_main_containers().all(|c| list(&c.resources).contains_key(name))
    });
    total.extend(pod.spec.resources.iter().flat_map(|resources| parse(list(resources))));
    let mut overhead = parse(&pod.spec.overhead);
    overhead.retain(|name, _| are_requests || total.contains_key(name));
    total.add(&overhead);
    total.into_iter().map(|(name, amount)| (name, amount.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_reports_its_allocation_at_once_and_its_resources_when_they_are_applied() {
        let limited = json!({"resources": {"requests": {"memory": "1Mi"}, "limits": {"memory": "2Mi"}}});
        let spec = json!({"resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}, "overhead": {"cpu": "100m"},
            "containers": [limited, {}]});
        let before = json!({"requests": {"cpu": "600m"}});
        let pod = Pod::from_value(&json!({"spec": spec, "status": {"resources": before}})).unwrap();
        let requests = json!({"cpu": "1100m", "memory": "1Mi"});
        for (progress, actual) in
            [(Some(None), before), (None, json!({"requests": requests, "limits": {"cpu": "2100m"}}))]
        {
            let status: Value = pod_resources(&pod, &Resize { pending: None, progress }).collect();
            assert_eq!(status, json!({"allocatedResources": requests, "resources": actual}));
        }
        assert_eq!(pod_resources(&Pod::default(), &Resize::default()).count(), 0);
    }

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
