//! In-place resize of pods (KEP-1287). Until the kubelet has finished a resize, a container counts with the maximum of
//! desired, allocated and actual requests, so that neither growing nor shrinking overcommits the node.

use component_helpers::resource::quantity;
use serde_json::{Map, Value};

use crate::objects::{Container, ContainerStatus, PodSpec, PodStatus};

/// Raises the requests in a pod's spec to what its containers may still hold.
pub fn apply_resizes(spec: &mut PodSpec, status: &PodStatus) {
    let is_infeasible = status.conditions.iter().any(|c| &*c.kind == "PodResizePending" && &*c.reason == "Infeasible");
    // Init containers that are not sidecars cannot be resized.
    let sidecars = spec.init_containers.iter_mut().filter(|container| &*container.restart_policy == "Always");
    for container in spec.containers.iter_mut().chain(sidecars) {
        let mut statuses = status.container_statuses.iter().chain(&status.init_container_statuses);
        if let Some(status) = statuses.find(|status| status.name == container.name) {
            apply_resize(container, status, is_infeasible);
        }
    }
}

fn apply_resize(container: &mut Container, status: &ContainerStatus, is_infeasible: bool) {
    // Without resources in the status the kubelet has not started the container yet.
    let Some(actual) = &status.resources else { return };
    if is_infeasible {
        // This node will never grant the desired requests.
        container.resources.requests.clear();
    }
    for requests in [&actual.requests, &status.allocated_resources] {
        raise(&mut container.resources.requests, requests);
    }
}

/// Raises each quantity to the other one. Equal quantities keep their text, since the text identifies a spec.
fn raise(requests: &mut Map<String, Value>, others: &Map<String, Value>) {
    for (name, value) in others {
        if requests.get(name).and_then(quantity) < quantity(value) {
            requests.insert(name.clone(), value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::pod::from_json;
    use serde_json::json;

    #[test]
    fn resizing_container_counts_its_maximum() {
        let cases = [
            ("before the kubelet says anything", "1", json!({}), 1000),
            (
                "settled",
                "1",
                json!({"allocatedResources": {"cpu": "1000m"}, "resources": {"requests": {"cpu": "1"}}}),
                1000,
            ),
            (
                "growing, not promised yet",
                "3",
                json!({"allocatedResources": {"cpu": "1"}, "resources": {"requests": {"cpu": "1"}}}),
                3000,
            ),
            (
                "shrinking, still has it",
                "1",
                json!({"allocatedResources": {"cpu": "1"}, "resources": {"requests": {"cpu": "2"}}}),
                2000,
            ),
            (
                "shrinking, still promised",
                "1",
                json!({"allocatedResources": {"cpu": "4"}, "resources": {"requests": {"cpu": "2"}}}),
                4000,
            ),
        ];
        for (case, requested, mut status, expected) in cases {
            status["name"] = json!("a");
            let object = |conditions| {
                json!({"spec": {"nodeName": "n", "containers": [{"name": "a", "resources": {"requests": {"cpu": requested}}}]},
                       "status": {"containerStatuses": [status], "conditions": conditions}})
            };
            assert_eq!(from_json(object(json!([]))).spec.requests.milli_cpu, expected, "{case}");
        }
        let infeasible = json!({"spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "100"}}}]}, "status": {
            "containerStatuses": [{"name": "a", "allocatedResources": {"cpu": "1"}, "resources": {"requests": {"cpu": "1"}}}],
            "conditions": [{"type": "PodResizePending", "reason": "Infeasible"}]}});
        assert_eq!(from_json(infeasible).spec.requests.milli_cpu, 1000);
    }
}
