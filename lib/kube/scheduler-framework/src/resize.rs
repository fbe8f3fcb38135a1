//! In-place resize of pods (KEP-1287, KEP-5419). Until the kubelet has finished a resize, a pod or container counts
//! with the maximum of desired, allocated and actual requests, so that neither growing nor shrinking overcommits the
//! node.

use component_helpers::resource::quantity;
use serde_json::{Map, Value};

use crate::objects::{ContainerStatus, PodSpec, PodStatus};

/// Raises the requests in a pod's spec to what its containers may still hold.
pub fn apply_resizes(spec: &mut PodSpec, status: &PodStatus) {
    let is_infeasible = status.conditions.iter().any(|c| &*c.kind == "PodResizePending" && &*c.reason == "Infeasible");
    // Raise the pod-level requests, but only if the spec sets pod-level requests at all.
    if let Some(actual) = &status.resources
        && !spec.resources.requests.is_empty()
    {
        let requests = &mut spec.resources.requests;
        apply_resize(requests, [&actual.requests, &status.allocated_resources], is_infeasible);
        // `apply_resize` has copied every resource from the status, including totals for resources that cannot be
        // requested at pod level. Remove those totals.
        requests.retain(|name, _| name == "cpu" || name == "memory" || name.starts_with("hugepages-"));
    }
    for container in spec.containers.iter_mut().chain(&mut spec.init_containers) {
        let mut statuses = status.container_statuses.iter().chain(&status.init_container_statuses);
        // Skip a container whose status has no `resources`, because the kubelet has not started it yet.
        if let Some(ContainerStatus { resources: Some(actual), allocated_resources, .. }) =
            statuses.find(|status| status.name == container.name)
        {
            apply_resize(&mut container.resources.requests, [&actual.requests, allocated_resources], is_infeasible);
        }
    }
}

/// Raises the desired `requests` to those in `held`, which are the actual and the allocated requests.
fn apply_resize(requests: &mut Map<String, Value>, held: [&Map<String, Value>; 2], is_infeasible: bool) {
    if is_infeasible {
        // This node will never grant the desired requests.
        requests.clear();
    }
    for others in held {
        raise(requests, others);
    }
}

/// Raises each request to the quantity in `others`. An equal quantity keeps its spelling ("1" or "1000m"), because
/// replicas share a cached spec only if their text is identical.
fn raise(requests: &mut Map<String, Value>, others: &Map<String, Value>) {
    for (name, value) in others {
        let Some(other) = quantity(value) else { continue };
        if requests.get(name).and_then(quantity).is_none_or(|request| request < other) {
            requests.insert(name.clone(), value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::pod::from_json;
    use serde_json::json;

    #[test]
    fn resizing_pod_counts_the_maximum_of_its_own_requests() {
        // Each row has the desired, allocated and actual CPUs, the reason of the pending resize, and the millicores
        // that count.
        for (desired, allocated, actual, reason, expected) in [
            ("3", "1", "1", "Deferred", 3000),
            ("1", "2", "1", "", 2000),
            ("1", "1", "4", "", 4000),
            ("100", "1", "1", "Infeasible", 1000),
        ] {
            let pod = from_json(json!({"spec": {"resources": {"requests": {"cpu": desired}}}, "status": {
                "allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": actual}},
                "conditions": [{"type": "PodResizePending", "reason": reason}]}}));
            assert_eq!(pod.spec.requests.milli_cpu, expected, "{desired} {allocated} {actual}");
        }
    }

    #[test]
    fn resizing_container_counts_its_maximum() {
        // Each row has a title, the CPUs in the spec, the container's status, and the millicores that count.
        let cases = [
            ("before the kubelet says anything", "1", json!({}), 1000),
            (
                "settled",
                "1",
                json!({"allocatedResources": {"cpu": "1000m"}, "resources": {"requests": {"cpu": "1"}}}),
                1000,
            ),
            (
                "growing, not allocated yet",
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
                "shrinking, still allocated",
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
