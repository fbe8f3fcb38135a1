//! Copies the node's zone and region labels to its pods, so that the downward API can expose them (KEP-4742).

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, get_object};
use crate::context::Context;
use api_resources::strategy::tree::{object, set, str_at};
use client::Labels;

const LABELS: [&str; 2] = ["topology.kubernetes.io/region", "topology.kubernetes.io/zone"];

pub struct PodTopologyLabels;

impl Plugin for PodTopologyLabels {
    fn name(&self) -> &'static str {
        "PodTopologyLabels"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let Some(node) = node_of(request).map(str::to_owned) else { return Ok(()) };
            if let Some(found) = get_object(cx, "", "nodes", "", &node).await? {
                copy_topology_labels(request.object, &found.labels);
            }
            Ok(())
        })
    }
}

/// Returns the node named by a new pod or a Binding.
fn node_of<'a>(request: &'a AdmissionRequest<'_>) -> Option<&'a str> {
    if request.operation != Operation::Create || !request.resource.group().is_empty() {
        return None;
    }
    let name = match (request.resource.plural(), request.subresource) {
        ("pods", None) => str_at(request.object, &["spec", "nodeName"]),
        ("pods", Some("binding")) | ("bindings", None) if str_at(request.object, &["target", "kind"]) == "Node" => {
            str_at(request.object, &["target", "name"])
        }
        _ => "",
    };
    Some(name).filter(|name| !name.is_empty())
}

fn copy_topology_labels(obj: &mut Value, node: &Labels) {
    for (key, value) in LABELS.into_iter().filter_map(|key| Some((key, node.get(key)?))) {
        set(object(object(obj, "metadata"), "labels"), key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_inherits_node_topology_labels() {
        let node = json!({"topology.kubernetes.io/zone": "a", "kubernetes.io/hostname": "n"});
        let mut pod = json!({"metadata": {"labels": {"app": "x", "topology.kubernetes.io/zone": "b"}}});
        copy_topology_labels(&mut pod, &Labels::new(node.as_object()));
        assert_eq!(pod["metadata"]["labels"], json!({"app": "x", "topology.kubernetes.io/zone": "a"}));
        let mut binding = json!({"metadata": {}});
        copy_topology_labels(&mut binding, &Labels::default());
        assert_eq!(binding, json!({"metadata": {}}));
    }
}
