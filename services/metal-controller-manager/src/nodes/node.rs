//! The fields of a Node that the controllers in this module read.

use api_types::{ObjectMeta, impl_object};
use client::resource::NODES;
use load_balancer_class::NodeAddress;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: ObjectMeta,
    pub spec: NodeSpec,
    pub status: NodeStatus,
}

impl_object!(Node, NODES);

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    #[serde(rename = "providerID")]
    pub provider_id: String,
    pub taints: Vec<Taint>,
}

#[derive(Debug, Deserialize, Serialize)]
pub struct Taint {
    #[serde(default)]
    pub key: String,
    /// The remaining fields are kept because a patch replaces the whole list of taints, and so must repeat them.
    #[serde(flatten)]
    other_fields: Map<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    pub addresses: Vec<NodeAddress>,
    pub node_info: NodeInfo,
    pub runtime_handlers: Vec<RuntimeHandler>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct NodeInfo {
    #[serde(rename = "systemUUID")]
    pub system_uuid: String,
    #[serde(rename = "machineID")]
    pub machine_id: String,
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct RuntimeHandler {
    pub name: String,
}
