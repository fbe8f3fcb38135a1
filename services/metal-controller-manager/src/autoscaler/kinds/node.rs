//! What matters of a Node beyond what the scheduler keeps.

use std::sync::Arc;

use apimachinery::Map;
use scheduler_framework::node::Node;
use scheduler_framework::objects::NodeObject;
use serde_json::Value;

/// Upstream's taints. kube-proxy and outside load balancers know the second.
pub const CANDIDATE: &str = "DeletionCandidateOfClusterAutoscaler";
pub const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";

pub struct NodeDetails {
    pub node: Arc<Node>,
    pub uid: Box<str>,
    pub version: Box<str>,
    /// As they are in the object, to be written back.
    pub taints: Vec<Value>,
    pub allocatable: Map,
    pub kubelet_version: String,
    pub is_scale_down_disabled: bool,
}

impl From<NodeObject> for NodeDetails {
    fn from(mut object: NodeObject) -> Self {
        // Only scores read them.
        object.status.images.clear();
        Self {
            uid: object.metadata.uid.clone(),
            version: object.metadata.resource_version.clone(),
            taints: object.spec.taints.clone(),
            allocatable: object.status.allocatable.clone(),
            kubelet_version: object.status.node_info.kubelet_version.clone(),
            is_scale_down_disabled: object.metadata.annotations.get(SCALE_DOWN_DISABLED).is_some_and(|it| it == "true"),
            node: Arc::new(Node::read(object)),
        }
    }
}

impl NodeDetails {
    pub fn has_taint(&self, key: &str) -> bool {
        self.node.taints.iter().any(|taint| taint.key == key)
    }

    /// The scheduler goes by the taints, which follow the conditions a moment later.
    pub fn is_ready(&self) -> bool {
        let states = self.node.taints.iter().filter_map(|taint| taint.key.split_once("kubernetes.io/"));
        let unready = ["not-ready", "unreachable", "network-unavailable", "out-of-service", "uninitialized"];
        !states.into_iter().any(|(_, state)| unready.contains(&state))
    }
}
