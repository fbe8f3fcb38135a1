//! The fields of a Machine's status that the cluster autoscaler writes.
//!
//! [`AutoscalerStatus`] holds the autoscaler's decision. When the autoscaler powers a server off (puts it to sleep),
//! the server's Node is deleted. [`LastNode`] is a record of that Node, from which the autoscaler later tells which
//! pods would fit on the server.
//!
//! The autoscaler builds its patches field by field, so these types do not implement `Serialize`.

use std::collections::BTreeMap;

use apimachinery::Map;
use schemars::JsonSchema;
use serde::Deserialize;

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default)]
pub struct AutoscalerStatus {
    /// True if the autoscaler has drained the Node and the server should be powered off.
    pub sleep: bool,
    /// The time at which the reason last changed.
    #[schemars(extend("format" = "date-time"))]
    pub since: String,
    /// The autoscaling state: Unneeded, Draining, Asleep (powered off), Waking (powering on), or one word that explains
    /// why the autoscaler takes no action on the server.
    pub reason: String,
    /// A human-readable explanation of the reason.
    pub message: String,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct LastNode {
    /// The UID of the recorded Node.
    pub uid: Option<String>,
    /// True once the labels and taints have been copied to the Node that the server registered after it was powered on
    /// again.
    pub restored: bool,
    /// The labels of the Node.
    pub labels: BTreeMap<String, String>,
    /// The allocatable resources of the Node.
    pub allocatable: BTreeMap<String, String>,
    /// The features that the Node's kubelet declared.
    pub declared_features: Vec<String>,
    /// The version of the Node's kubelet.
    pub kubelet_version: String,
    /// The taints of the Node, except those that describe a temporary state.
    pub taints: Vec<Map>,
    /// The specs of the Node's ResourceSlices.
    pub resource_slices: Vec<Map>,
    /// The drivers that the Node's CSINode listed.
    pub csi_drivers: Vec<Map>,
    /// The CSIStorageCapacities of the Node.
    pub storage_capacities: Vec<Map>,
}
