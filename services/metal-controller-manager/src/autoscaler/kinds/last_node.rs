//! Writes and parses a Machine's `status.lastNode`, the record of its Node from before the Machine went to sleep.
//!
//! A sleeping Machine has no Node. The record tells the autoscaler which pods would fit on the Machine if it were
//! woken. It also holds the labels and taints that administrators had added, which the next Node gets back.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::Map;
use component_helpers::taints::Taint;
use metal_api::LastNode;
use scheduler_framework::node::Node;
use scheduler_framework::objects::{CsiNodeObject, NodeObject, SliceSpec};
use serde_json::{Value, json};

use super::{CANDIDATE, NodeDetails, TO_BE_DELETED};

/// The prefixes of taints that describe a temporary state of one Node. They are not recorded. The last two are the
/// autoscaler's own taints, for an unneeded Node and for a Node that is being drained.
const TEMPORARY_TAINTS: [&str; 4] =
    ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/", CANDIDATE, TO_BE_DELETED];
/// The prefixes of labels that are not restored. Controllers set these labels again on the new Node. A restored label
/// could be stale, and the controllers only remove labels that they have set themselves.
const DETECTED_LABELS: [&str; 2] = ["feature.node.kubernetes.io/", "runtime.corten.dev/"];

/// The devices and the storage of a node. The objects that describe them are deleted together with the Node.
pub struct NodeResources<'a> {
    pub slices: Vec<&'a SliceSpec>,
    pub csi_node: Option<&'a CsiNodeObject>,
    /// The node's CSIStorageCapacities.
    pub capacities: Vec<&'a Value>,
}

/// The parsed form of [`LastNode`].
pub struct RecordedNode {
    pub uid: Box<str>,
    /// True once the labels and taints have been copied to the next Node.
    pub is_restored: bool,
    pub node: Arc<Node>,
    taints: Vec<Value>,
    /// The specs of the ResourceSlices. They are kept as JSON text, because they are large and are read only once.
    pub slices: Vec<String>,
    pub csi_node: CsiNodeObject,
    pub capacities: Vec<Value>,
}

impl RecordedNode {
    /// Returns the value of `status.lastNode` for a Node that is about to be deleted.
    pub fn record(details: &NodeDetails, resources: &NodeResources<'_>) -> Value {
        let taints: Vec<&Value> = details.taints.iter().filter(|taint| !is_temporary(taint)).collect();
        let mut drivers = Vec::new();
        if let Some(csi_node) = resources.csi_node {
            for driver in &csi_node.spec.drivers {
                drivers.push(json!({"name": driver.name, "allocatable": {"count": driver.allocatable.count}}));
            }
        }
        let slices: Vec<Value> = resources.slices.iter().map(|slice| compact_slice(slice)).collect();
        json!({
            "uid": details.uid,
            "labels": details.node.labels,
            "taints": taints,
            "allocatable": details.allocatable,
            "declaredFeatures": details.node.declared_features,
            "kubeletVersion": details.kubelet_version,
            "resourceSlices": slices,
            "csiDrivers": drivers,
            "storageCapacities": resources.capacities,
        })
    }

    /// Parses the record of the Machine `name`. Returns `None` if the record has no UID.
    pub fn parse(name: &str, record: LastNode) -> Option<Self> {
        let uid = record.uid?.into();
        let taints: Vec<Value> = record.taints.into_iter().map(Value::Object).collect();
        let mut object = NodeObject::default();
        object.metadata.name = name.into();
        object.metadata.labels = to_json_map(record.labels);
        object.spec.taints.clone_from(&taints);
        object.status.allocatable = to_json_map(record.allocatable);
        object.status.declared_features = record.declared_features.into_iter().map(Into::into).collect();
        object.status.node_info.kubelet_version = record.kubelet_version;
        Some(Self {
            uid,
            is_restored: record.restored,
            node: Arc::new(Node::read(object)),
            taints,
            slices: record.resource_slices.into_iter().map(|slice| Value::Object(slice).to_string()).collect(),
            csi_node: serde_json::from_value(json!({"spec": {"drivers": record.csi_drivers}})).unwrap_or_default(),
            capacities: record.storage_capacities.into_iter().map(Value::Object).collect(),
        })
    }

    /// Returns the recorded labels that the new Node lacks. If the new Node has a label with a different value, the new
    /// value is kept.
    pub fn missing_labels(&self, new: &NodeDetails) -> Map {
        let mut labels = self.node.labels.clone();
        labels.retain(|key, _| {
            !new.node.labels.contains_key(key) && !DETECTED_LABELS.iter().any(|prefix| key.starts_with(prefix))
        });
        labels
    }

    /// Returns the recorded taints that the new Node lacks. Taints are compared by key and effect.
    pub fn missing_taints(&self, new: &NodeDetails) -> Vec<Value> {
        let is_missing = |recorded: &&Value| {
            let recorded = Taint::read(recorded);
            !new.node.taints.iter().any(|taint| taint.key == recorded.key && taint.effect == recorded.effect)
        };
        self.taints.iter().filter(is_missing).cloned().collect()
    }

    /// Returns true if the new Node offers everything that the recorded one did. Extended resources and labels are
    /// compared by name. ResourceSlices, CSI drivers and storage capacities are only counted.
    ///
    /// Device and storage drivers register some time after a Node becomes Ready. If the record were dropped before the
    /// drivers have registered, the pods that need those drivers would wake a second Machine.
    pub fn is_matched_by(&self, new: &Node, resources: &NodeResources<'_>) -> bool {
        let csi_drivers = resources.csi_node.map_or(0, |csi_node| csi_node.spec.drivers.len());
        self.node.allocatable.scalar_resources.keys().all(|name| new.allocatable.get(name) > 0)
            && self.node.labels.keys().all(|key| new.labels.contains_key(key))
            && resources.slices.len() >= self.slices.len()
            && csi_drivers >= self.csi_node.spec.drivers.len()
            && resources.capacities.len() >= self.capacities.len()
    }
}

fn is_temporary(taint: &Value) -> bool {
    let key = Taint::read(taint).key;
    TEMPORARY_TAINTS.iter().any(|prefix| key.starts_with(prefix))
}

/// Serializes the spec of a ResourceSlice without the empty fields of its devices, which would take up most of the
/// space.
fn compact_slice(slice: &SliceSpec) -> Value {
    let empty_values = [Value::Null, json!(false), json!(""), json!([])];
    let mut slice = json!(slice);
    if let Some(devices) = slice["devices"].as_array_mut() {
        for device in devices.iter_mut().filter_map(Value::as_object_mut) {
            device.retain(|_, value| !empty_values.contains(value));
        }
    }
    slice
}

fn to_json_map(strings: BTreeMap<String, String>) -> Map {
    strings.into_iter().map(|(key, value)| (key, Value::String(value))).collect()
}
