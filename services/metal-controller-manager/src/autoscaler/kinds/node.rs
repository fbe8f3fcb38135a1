//! A Node as the autoscaler keeps it: the scheduler's view of the Node, plus the fields needed to patch the Node and to
//! fill in its Machine's `status.lastNode`. That status is written before the server is powered off, and later tells
//! the autoscaler which pods would fit on the server.

use std::sync::Arc;

use apimachinery::Map;
use scheduler_framework::node::Node;
use scheduler_framework::objects::NodeObject;
use serde_json::Value;

/// The key of upstream's PreferNoSchedule taint for a Node that is not needed, but is not being drained yet.
pub const CANDIDATE: &str = "DeletionCandidateOfClusterAutoscaler";
/// The key of upstream's NoSchedule taint for a Node that is being drained. kube-proxy and external load balancers stop
/// sending traffic to such a Node.
pub const TO_BE_DELETED: &str = "ToBeDeletedByClusterAutoscaler";
const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
/// The endings of the well-known taints, such as `node.kubernetes.io/not-ready`, that mark a Node as unusable.
const UNREADY_TAINTS: [&str; 5] =
    ["not-ready", "unreachable", "network-unavailable", "out-of-service", "uninitialized"];

pub struct NodeDetails {
    pub node: Arc<Node>,
    pub uid: Box<str>,
    pub resource_version: Box<str>,
    /// The taints as JSON, so that a patch of the list keeps all their fields.
    pub taints: Vec<Value>,
    pub allocatable: Map,
    pub kubelet_version: String,
    pub is_scale_down_disabled: bool,
}

impl From<NodeObject> for NodeDetails {
    fn from(mut object: NodeObject) -> Self {
        // The scheduler only uses the list of images to score nodes, but the autoscaler does no scoring.
        object.status.images.clear();
        let scale_down_disabled = object.metadata.annotations.get(SCALE_DOWN_DISABLED);
        Self {
            uid: object.metadata.uid.clone(),
            resource_version: object.metadata.resource_version.clone(),
            taints: object.spec.taints.clone(),
            allocatable: object.status.allocatable.clone(),
            kubelet_version: object.status.node_info.kubelet_version.clone(),
            is_scale_down_disabled: scale_down_disabled.is_some_and(|value| value == "true"),
            node: Arc::new(Node::read(object)),
        }
    }
}

impl NodeDetails {
    pub fn has_taint(&self, key: &str) -> bool {
        self.node.taints.iter().any(|taint| taint.key == key)
    }

    /// Returns true if the scheduler would consider the Node ready. The result is based on the taints, which follow the
    /// Node's conditions a moment later.
    pub fn is_ready(&self) -> bool {
        let mut well_known = self.node.taints.iter().filter_map(|taint| taint.key.split_once("kubernetes.io/"));
        !well_known.any(|(_, state)| UNREADY_TAINTS.contains(&state))
    }
}
