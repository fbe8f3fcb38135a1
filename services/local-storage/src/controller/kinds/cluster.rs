//! The controller's view of the built-in kinds that describe the cluster: Nodes, Namespaces, classes and the like.

use std::collections::BTreeMap;

use api_types::{LabelSelector, ObjectMeta, Resource, impl_object};
use client::resource::{LEASES, NAMESPACES, NODES};
use node_services::budget;
use serde::{Deserialize, Serialize};

use super::{Cached, keep_only};

const STORAGE_GROUP: &str = "storage.k8s.io";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: ObjectMeta,
    pub spec: NodeSpec,
    status: NodeStatus,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    pub unschedulable: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    conditions: Vec<NodeCondition>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeCondition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}

impl_object!(Node, NODES);

impl Node {
    /// Returns the status of the condition Ready: `True`, `False`, or `Unknown` if the node has stopped responding.
    pub fn ready_status(&self) -> Option<&str> {
        let ready = self.status.conditions.iter().find(|condition| condition.kind == "Ready")?;
        Some(&ready.status)
    }
}

impl Cached for Node {
    fn trim(&mut self) {
        self.metadata.annotations.clear();
        self.status.conditions.retain(|condition| condition.kind == "Ready");
    }

    /// Ignores heartbeats, which would otherwise reconcile every volume of the node.
    fn is_relevant_update(&self, old: &Node) -> bool {
        self.metadata.labels != old.metadata.labels
            || self.spec != old.spec
            || self.ready_status() != old.ready_status()
    }
}

#[derive(Debug, Deserialize)]
pub struct Namespace {
    pub metadata: ObjectMeta,
}

impl_object!(Namespace, NAMESPACES);

impl Cached for Namespace {
    fn trim(&mut self) {
        self.metadata.annotations.clear();
        keep_only(&mut self.metadata.labels, &[budget::LABEL]);
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Lease {
    pub metadata: ObjectMeta,
    pub spec: LeaseSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LeaseSpec {
    pub renew_time: String,
}

impl_object!(Lease, LEASES);

impl Cached for Lease {}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageClass {
    pub metadata: ObjectMeta,
    pub provisioner: String,
    pub parameters: BTreeMap<String, String>,
    pub reclaim_policy: Option<String>,
    pub mount_options: Option<Vec<String>>,
    pub volume_binding_mode: String,
    allowed_topologies: Vec<TopologyTerm>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TopologyTerm {
    match_label_expressions: Vec<TopologyRequirement>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TopologyRequirement {
    key: String,
    values: Vec<String>,
}

impl_object!(StorageClass, Resource::new(STORAGE_GROUP, "v1", "storageclasses", "StorageClass", false));

impl StorageClass {
    /// The annotation that marks a class as the default.
    pub const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
    /// The predecessor of [`Self::IS_DEFAULT`], which Kubernetes still honours.
    const IS_DEFAULT_BETA: &str = "storageclass.beta.kubernetes.io/is-default-class";

    pub fn is_default(&self) -> bool {
        [Self::IS_DEFAULT, Self::IS_DEFAULT_BETA].iter().any(|key| self.metadata.annotation(key) == Some("true"))
    }

    pub fn parameter_pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.parameters.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns true if `allowedTopologies` is empty, or if the node meets all requirements of one of its terms.
    pub fn allows(&self, node: &Node) -> bool {
        let is_met = |requirement: &TopologyRequirement| {
            node.metadata.labels.get(&requirement.key).is_some_and(|value| requirement.values.contains(value))
        };
        let terms = &self.allowed_topologies;
        terms.is_empty() || terms.iter().any(|term| term.match_label_expressions.iter().all(is_met))
    }
}

impl Cached for StorageClass {}

#[derive(Debug, Deserialize)]
pub struct CsiDriver {
    pub metadata: ObjectMeta,
}

impl_object!(CsiDriver, Resource::new(STORAGE_GROUP, "v1", "csidrivers", "CSIDriver", false));

impl Cached for CsiDriver {}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CsiStorageCapacity {
    pub metadata: ObjectMeta,
    pub storage_class_name: String,
    pub node_topology: LabelSelector,
    capacity: String,
    maximum_volume_size: String,
}

impl_object!(
    CsiStorageCapacity,
    Resource::new(STORAGE_GROUP, "v1", "csistoragecapacities", "CSIStorageCapacity", true)
);

impl Cached for CsiStorageCapacity {
    fn trim(&mut self) {
        self.metadata.labels.clear();
    }
}
