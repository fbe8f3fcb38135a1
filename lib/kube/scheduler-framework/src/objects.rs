//! Declares the parts of Kubernetes API objects that the scheduler reads. Informers deserialize watch events into these
//! types and skip all other fields, which saves memory and CPU time. Fields have the same meaning as in the API.

use client::follow::{PartialMetadata, PartialObject};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Labels or annotations as they are in an object: all values are strings.
pub type Labels = Map<String, Value>;

client::partial_metadata! {
    /// The parts of ObjectMeta that are used.
    #[derive(Clone)]
    pub struct Meta {
        pub generation: i64,
        pub labels: Labels,
        pub annotations: Labels,
        pub deletion_timestamp: Option<Box<str>>,
        pub owner_references: Vec<Owner>,
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Owner {
    pub kind: Box<str>,
    pub name: Box<str>,
    pub uid: Box<str>,
    pub controller: bool,
}

/// Declares a struct with the parts of a kind that the scheduler reads: `metadata` and the given fields. All fields may
/// be missing from the JSON.
macro_rules! partial_object {
    ($(#[$doc:meta])* $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct $name {
            pub metadata: Meta,
            $($(#[$attribute])* pub $field: $type,)*
        }

        impl PartialObject for $name {
            fn metadata(&self) -> &impl PartialMetadata {
                &self.metadata
            }
        }
    };
}

partial_object! {
    PodObject { spec: PodSpec, status: PodStatus, }
}

/// The parts of PodSpec that are used. Pods with the same serialized form share one [`crate::spec::Spec`], so the
/// fields that differ between replicas are not serialized.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    #[serde(skip_serializing)]
    pub node_name: Box<str>,
    #[serde(skip_serializing)]
    pub scheduling_gates: Vec<Gate>,
    pub scheduler_name: Box<str>,
    pub priority: i64,
    pub preemption_policy: Box<str>,
    pub containers: Vec<Container>,
    pub init_containers: Vec<Container>,
    pub resources: ResourceRequirements,
    pub overhead: Map<String, Value>,
    pub node_selector: Map<String, Value>,
    pub affinity: Value,
    pub tolerations: Vec<Value>,
    pub topology_spread_constraints: Vec<Value>,
    pub volumes: Vec<Volume>,
    pub resource_claims: Vec<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Gate {
    pub name: Box<str>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Container {
    #[serde(skip_serializing)]
    pub name: Box<str>,
    pub image: Box<str>,
    pub resources: ResourceRequirements,
    pub ports: Vec<Port>,
    pub restart_policy: Box<str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restart_policy_rules: Vec<Value>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ResourceRequirements {
    pub requests: Map<String, Value>,
    pub limits: Map<String, Value>,
}

/// A port of a container. The scheduler ignores ports that have no host port.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    pub host_port: i64,
    #[serde(rename = "hostIP")]
    pub host_ip: Box<str>,
    pub protocol: Box<str>,
}

/// A volume of a pod. Volume types that do not affect scheduling have no field. The name is not serialized, because the
/// projected service account volume has a random name in each replica.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Volume {
    #[serde(skip_serializing)]
    pub name: Box<str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent_volume_claim: Option<ClaimSource>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ephemeral: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gce_persistent_disk: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aws_elastic_block_store: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iscsi: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rbd: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<Value>,
    /// `emptyDir` and `hostPath` are read only by the autoscaler, which does not evict pods with local data.
    #[serde(skip_serializing)]
    pub empty_dir: Option<Value>,
    #[serde(skip_serializing)]
    pub host_path: Option<serde::de::IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimSource {
    pub claim_name: Box<str>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    pub phase: Box<str>,
    pub nominated_node_name: Box<str>,
    pub start_time: Box<str>,
    pub conditions: Vec<Condition>,
    pub resource_claim_statuses: Vec<Value>,
    pub container_statuses: Vec<ContainerStatus>,
    pub init_container_statuses: Vec<ContainerStatus>,
    pub allocated_resources: Map<String, Value>,
    pub resources: Option<ResourceRequirements>,
}

/// The resources of a running container, which differ from its spec during a resize.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerStatus {
    pub name: Box<str>,
    pub allocated_resources: Map<String, Value>,
    pub resources: Option<ResourceRequirements>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Condition {
    #[serde(rename = "type")]
    pub kind: Box<str>,
    pub status: Box<str>,
    pub reason: Box<str>,
    pub message: Box<str>,
}

partial_object! {
    NodeObject { spec: NodeSpec, status: NodeStatus, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    pub unschedulable: bool,
    pub taints: Vec<Value>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    pub declared_features: Vec<Box<str>>,
    pub allocatable: Map<String, Value>,
    pub images: Vec<Image>,
    pub node_info: NodeSystemInfo,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeSystemInfo {
    pub kubelet_version: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Image {
    pub names: Vec<Box<str>>,
    pub size_bytes: i64,
}

partial_object! {
    NamespaceObject {}
}

partial_object! {
    /// An object that selects pods by `spec.selector`: Services, ReplicaSets, StatefulSets, ReplicationControllers.
    SelectingObject { spec: SelectingSpec, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct SelectingSpec {
    pub selector: Value,
}

partial_object! {
    /// A PodDisruptionBudget.
    BudgetObject { spec: SelectingSpec, status: BudgetStatus, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BudgetStatus {
    pub disruptions_allowed: i64,
    pub disrupted_pods: Map<String, Value>,
}

partial_object! {
    /// A PersistentVolumeClaim.
    ClaimObject { spec: ClaimSpec, status: StorageStatus, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimSpec {
    pub volume_name: Box<str>,
    pub storage_class_name: Box<str>,
    pub access_modes: Vec<Box<str>>,
    pub volume_mode: Box<str>,
    pub volume_attributes_class_name: Box<str>,
    pub resources: ResourceRequirements,
    pub selector: Value,
}

/// The status of a PersistentVolumeClaim or a PersistentVolume.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct StorageStatus {
    pub phase: Box<str>,
}

partial_object! {
    /// A PersistentVolume.
    VolumeObject { spec: VolumeSpec, status: StorageStatus, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeSpec {
    pub capacity: Map<String, Value>,
    pub access_modes: Vec<Box<str>>,
    pub volume_mode: Box<str>,
    pub storage_class_name: Box<str>,
    pub volume_attributes_class_name: Box<str>,
    pub claim_ref: Option<ClaimRef>,
    pub node_affinity: Value,
    pub csi: Option<CsiSource>,
}

/// The claim that a volume is bound to or reserved for.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ClaimRef {
    pub namespace: Box<str>,
    pub name: Box<str>,
    pub uid: Box<str>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CsiSource {
    pub driver: Box<str>,
    pub volume_handle: Box<str>,
}

partial_object! {
    /// A StorageClass.
    ClassObject {
        provisioner: Box<str>,
        volume_binding_mode: Box<str>,
        allowed_topologies: Vec<Value>,
    }
}

partial_object! {
    CsiDriverObject { spec: CsiDriverSpec, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CsiDriverSpec {
    pub storage_capacity: bool,
    pub prevent_pod_scheduling_if_missing: bool,
}

partial_object! {
    /// A CSIStorageCapacity.
    CapacityObject {
        storage_class_name: Box<str>,
        node_topology: Value,
        capacity: Value,
        maximum_volume_size: Value,
    }
}

partial_object! {
    CsiNodeObject { spec: CsiNodeSpec, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct CsiNodeSpec {
    pub drivers: Vec<CsiDriver>,
}

/// A driver that is installed on one node, as listed in its CSINode. The kind CSIDriver is [`CsiDriverObject`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct CsiDriver {
    pub name: Box<str>,
    pub allocatable: Allocatable,
}

/// Number of volumes that a driver can attach to the node.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Allocatable {
    pub count: Option<i64>,
}

partial_object! {
    ResourceClaimObject { spec: Value, status: Value, }
}

partial_object! {
    /// A DeviceTaintRule.
    TaintRuleObject { spec: TaintRuleSpec, }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TaintRuleSpec {
    pub device_selector: Value,
    pub taint: Value,
}

client::partial_metadata! {
    /// The metadata of a DeviceClass. No other kind is compared by age, so [`Meta`] omits the creation timestamp.
    #[derive(Clone)]
    pub struct DeviceClassMeta {
        pub creation_timestamp: Box<str>,
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct DeviceClassObject {
    pub metadata: DeviceClassMeta,
    pub spec: DeviceClassSpec,
}

impl PartialObject for DeviceClassObject {
    fn metadata(&self) -> &impl PartialMetadata {
        &self.metadata
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeviceClassSpec {
    pub extended_resource_name: Box<str>,
    pub selectors: Vec<Value>,
    pub config: Vec<Value>,
}

partial_object! {
    /// A ResourceSlice.
    SliceObject { spec: SliceSpec, }
}

impl SliceObject {
    /// Returns the names of the driver and the pool, which together identify the pool.
    pub fn pool_id(&self) -> (Box<str>, Box<str>) {
        (self.spec.driver.clone(), self.spec.pool.name.clone())
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SliceSpec {
    pub driver: Box<str>,
    pub pool: Pool,
    pub node_name: Box<str>,
    pub node_selector: Value,
    pub all_nodes: bool,
    pub per_device_node_selection: bool,
    pub shared_counters: Value,
    pub devices: Vec<Device>,
}

/// The ResourcePool that a slice belongs to.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Pool {
    pub name: Box<str>,
    pub generation: i64,
    pub resource_slice_count: i64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Device {
    pub name: Box<str>,
    pub attributes: Value,
    pub capacity: Value,
    pub node_name: Box<str>,
    pub node_selector: Value,
    pub all_nodes: bool,
    pub taints: Vec<Value>,
    pub consumes_counters: Value,
    pub binds_to_node: bool,
    pub binding_conditions: Vec<Value>,
    pub binding_failure_conditions: Vec<Value>,
    pub allow_multiple_allocations: bool,
}
