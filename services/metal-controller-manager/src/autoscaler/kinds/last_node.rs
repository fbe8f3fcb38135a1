//! `status.lastNode`: what a sleeper would offer, and what its next Node gets back.

use std::sync::Arc;

use apimachinery::{Map, tree};
use scheduler_framework::node::Node;
use scheduler_framework::objects::{CsiNodeObject, NodeObject, SliceSpec};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::{CANDIDATE, NodeDetails, TO_BE_DELETED};

/// The generation of a sleeper's pools of devices in the cache. It hides real slices, so that no device counts twice.
pub const RECORDED_GENERATION: i64 = i64::MAX;
/// These tell of a state, which does not outlast the Node.
const PASSING_TAINTS: [&str; 4] =
    ["node.kubernetes.io/", "node.cloudprovider.kubernetes.io/", CANDIDATE, TO_BE_DELETED];
/// Their writers find them out again, and would not remove one that came from elsewhere.
const DERIVED_LABELS: [&str; 2] = ["feature.node.kubernetes.io/", "runtime.corten.dev/"];

/// The objects that go away with a Node.
pub struct NodeResources<'a> {
    pub slices: Vec<&'a SliceSpec>,
    pub csi_node: Option<&'a CsiNodeObject>,
    pub capacities: Vec<&'a Value>,
}

pub struct LastNode {
    pub uid: Box<str>,
    pub is_restored: bool,
    pub node: Arc<Node>,
    taints: Vec<Value>,
    /// As text, since they are large and read once.
    pub slices: Vec<String>,
    pub csi_node: CsiNodeObject,
    pub capacities: Vec<Value>,
}

impl LastNode {
    pub fn record(facts: &NodeDetails, offers: &NodeResources<'_>) -> Value {
        let lasts = |taint: &&Value| !PASSING_TAINTS.iter().any(|key| tree::str_at(taint, &["key"]).starts_with(key));
        let drivers = offers.csi_node.iter().flat_map(|it| &it.spec.drivers);
        let drivers = drivers.map(|it| json!({"name": it.name, "allocatable": {"count": it.allocatable.count}}));
        let mut slices: Vec<Value> = offers.slices.iter().map(|slice| json!(slice)).collect();
        let devices = slices.iter_mut().filter_map(|slice| slice["devices"].as_array_mut()).flatten();
        let defaults = [Value::Null, json!(false), json!(""), json!([])];
        devices.filter_map(Value::as_object_mut).for_each(|device| device.retain(|_, it| !defaults.contains(it)));
        json!({
            "uid": facts.uid,
            "labels": facts.node.labels,
            "taints": Vec::from_iter(facts.taints.iter().filter(lasts)),
            "allocatable": facts.allocatable,
            "declaredFeatures": facts.node.declared_features,
            "kubeletVersion": facts.kubelet_version,
            "resourceSlices": slices,
            "csiDrivers": Vec::from_iter(drivers),
            "storageCapacities": offers.capacities,
        })
    }

    pub fn read(name: &str, record: &Value) -> Option<Self> {
        let uid = record["uid"].as_str()?.into();
        let list = |field: &str| tree::items(record, &[field]).to_vec();
        let mut object = NodeObject::default();
        object.metadata.name = name.into();
        object.metadata.labels = record["labels"].as_object().cloned().unwrap_or_default();
        object.spec.taints = list("taints");
        object.status.allocatable = record["allocatable"].as_object().cloned().unwrap_or_default();
        object.status.declared_features = Vec::deserialize(&record["declaredFeatures"]).unwrap_or_default();
        object.status.node_info.kubelet_version = tree::str_at(record, &["kubeletVersion"]).to_owned();
        Some(Self {
            uid,
            is_restored: record["restored"] == true,
            node: Arc::new(Node::read(object)),
            taints: list("taints"),
            slices: tree::items(record, &["resourceSlices"]).iter().map(Value::to_string).collect(),
            csi_node: serde_json::from_value(json!({"spec": {"drivers": list("csiDrivers")}})).unwrap_or_default(),
            capacities: list("storageCapacities"),
        })
    }

    /// Returns the labels and taints that the new Node lacks. Where it has registered with another value, that stays.
    pub fn missing_from(&self, new: &NodeDetails) -> (Map, Vec<Value>) {
        let mut labels = self.node.labels.clone();
        labels.retain(|key, _| {
            !new.node.labels.contains_key(key) && !DERIVED_LABELS.iter().any(|it| key.starts_with(it))
        });
        let mut taints = self.taints.clone();
        taints.retain(|old| !new.taints.iter().any(|it| it["key"] == old["key"] && it["effect"] == old["effect"]));
        (labels, taints)
    }

    /// Drivers come later than Ready. Their pods would wake a second machine if the first were judged without them.
    pub fn is_matched_by(&self, new: &Node, offers: &NodeResources<'_>) -> bool {
        self.node.allocatable.scalar_resources.keys().all(|name| new.allocatable.get(name) > 0)
            && self.node.labels.keys().all(|key| new.labels.contains_key(key))
            && offers.slices.len() >= self.slices.len()
            && offers.csi_node.map_or(0, |it| it.spec.drivers.len()) >= self.csi_node.spec.drivers.len()
            && offers.capacities.len() >= self.capacities.len()
    }
}
