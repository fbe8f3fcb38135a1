//! Determines which entries of a node's `status.declaredFeatures` (KEP-5328) a pod needs, like upstream's
//! `component-helpers/nodedeclaredfeatures`. This module omits the upstream features that depend on pod fields which
//! Corten's API server drops or rejects.

use apimachinery::tree::{at, items, str_at};
use serde_json::Value;

use crate::resource::resource_list;

pub const WEB_SOCKETS: &str = "ExtendWebSocketsToKubelet";
pub const POD_LEVEL_RESIZE: &str = "InPlacePodLevelResourcesVerticalScaling";
pub const INIT_CONTAINER_RESIZE: &str = "InPlacePodVerticalScalingInitContainers";
pub const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";

/// Returns the features without which a node cannot run a pod, sorted.
pub fn required_for_scheduling(pod_spec: &Value) -> Vec<&'static str> {
    let containers = items(pod_spec, &["containers"]).iter().chain(items(pod_spec, &["initContainers"]));
    let mut rules = containers.flat_map(|container| items(container, &["restartPolicyRules"]));
    if rules.any(|rule| rule["action"] == "RestartAllContainers") { vec![RESTART_ALL_CONTAINERS] } else { Vec::new() }
}

/// Returns the features without which a node cannot apply a change of a PodSpec, sorted.
pub fn required_for_update(old_spec: &Value, new_spec: &Value) -> Vec<&'static str> {
    let resources = |owner: &Value| ["requests", "limits"].map(|which| resource_list(at(owner, &["resources", which])));
    let mut init_containers = items(old_spec, &["initContainers"]).iter().zip(items(new_spec, &["initContainers"]));
    // Sidecars (`restartPolicy: Always`) can be resized without the feature.
    let resizes_init_container =
        init_containers.any(|(old, new)| old["restartPolicy"] != "Always" && resources(old) != resources(new));
    let mut features = Vec::new();
    if resources(old_spec) != resources(new_spec) {
        features.push(POD_LEVEL_RESIZE);
    }
    if resizes_init_container {
        features.push(INIT_CONTAINER_RESIZE);
    }
    features
}

/// Returns whether a kubelet with a version such as `v1.35.0` is too old to declare features, which began in v1.36. If
/// the Node of such a kubelet lists features, they are stale. A newer kubelet wrote them before a rollback, and the old
/// kubelet cannot clear a field that it does not know.
pub fn predates_declared_features(kubelet_version: &str) -> bool {
    kubelet_version.split('.').nth(1).and_then(|minor| minor.parse::<u32>().ok()).is_some_and(|minor| minor < 36)
}

pub fn is_declared(node: &Value, feature: &str) -> bool {
    items(node, &["status", "declaredFeatures"]).iter().any(|declared| declared == feature)
        && !predates_declared_features(str_at(node, &["status", "nodeInfo", "kubeletVersion"]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_rule_that_restarts_all_containers_limits_the_nodes() {
        // Each row has the PodSpec's list of containers, the action of a restart rule in it, and the required features.
        for (list, action, want) in [
            ("containers", "Restart", &[][..]),
            ("containers", "RestartAllContainers", &[RESTART_ALL_CONTAINERS]),
            ("initContainers", "RestartAllContainers", &[RESTART_ALL_CONTAINERS]),
        ] {
            let spec = json!({list: [{}, {"restartPolicyRules": [{"action": action}]}]});
            assert_eq!(required_for_scheduling(&spec), want, "{spec}");
        }
    }

    #[test]
    fn resizes_of_the_pod_and_of_plain_init_containers_need_a_feature() {
        let spec = |amounts: [&str; 4]| {
            let [pod, init, sidecar, main] = amounts.map(|cpu| json!({"limits": {"cpu": cpu}}));
            json!({"resources": pod, "containers": [{"resources": main}],
                "initContainers": [{"resources": init}, {"restartPolicy": "Always", "resources": sidecar}]})
        };
        // The amounts are the new CPU limits of `[pod, init container, sidecar, main container]`. All were 1 before.
        for (amounts, want) in [
            (["1000m", "1000m", "2", "2"], &[][..]),
            (["2", "1", "1", "1"], &[POD_LEVEL_RESIZE]),
            (["1", "2", "1", "1"], &[INIT_CONTAINER_RESIZE]),
            (["2"; 4], &[POD_LEVEL_RESIZE, INIT_CONTAINER_RESIZE]),
        ] {
            assert_eq!(required_for_update(&spec(["1"; 4]), &spec(amounts)), want, "{amounts:?}");
        }
    }
}
