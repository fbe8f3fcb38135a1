//! The resources of the API that concern storage, and the typed parts of our own.

use client::Resource;
use serde::Deserialize as _;
use serde_json::{Value, json};
use storage_api::{ClaimRef, GROUP, Kind, NodeStatus, Spec, Status, VERSION};

pub use client::resource::{LEASES, NAMESPACES, NODES, PERSISTENTVOLUMECLAIMS as CLAIMS, PERSISTENTVOLUMES};

pub const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";

pub const fn local(kind: Kind) -> Resource<'static> {
    Resource::new(GROUP, VERSION, kind.plural(), kind.name(), false)
}

pub const LOCAL_VOLUMES: Resource = local(Kind::Volume);
pub const LOCAL_SNAPSHOTS: Resource = local(Kind::Snapshot);
pub const STORAGE_NODES: Resource = Resource::new(GROUP, VERSION, storage_api::STORAGE_NODES, "StorageNode", false);
pub const CLASSES: Resource = Resource::new("storage.k8s.io", "v1", "storageclasses", "StorageClass", false);
pub const DRIVERS: Resource = Resource::new("storage.k8s.io", "v1", "csidrivers", "CSIDriver", false);
pub const CAPACITIES: Resource =
    Resource::new("storage.k8s.io", "v1", "csistoragecapacities", "CSIStorageCapacity", true);
pub const SNAPSHOTS: Resource = Resource::new(SNAPSHOT_GROUP, "v1", "volumesnapshots", "VolumeSnapshot", true);
pub const CONTENTS: Resource =
    Resource::new(SNAPSHOT_GROUP, "v1", "volumesnapshotcontents", "VolumeSnapshotContent", false);
pub const SNAPSHOT_CLASSES: Resource =
    Resource::new(SNAPSHOT_GROUP, "v1", "volumesnapshotclasses", "VolumeSnapshotClass", false);
pub const DEFINITIONS: Resource =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);

/// Reads the spec of a LocalVolume or LocalSnapshot. Its schema admits little that fails here.
pub fn spec(object: &Value) -> Option<Spec> {
    let name = apimachinery::meta::name(object);
    Spec::deserialize(&object["spec"]).inspect_err(|error| tracing::warn!(name, %error, "invalid spec")).ok()
}

/// Reads the status of a LocalVolume or LocalSnapshot; `None` if it has one that is invalid.
pub fn status(object: &Value) -> Option<Status> {
    object.get("status").map_or(Some(Status::default()), |status| Status::deserialize(status).ok())
}

pub fn node_status(storage_node: &Value) -> NodeStatus {
    NodeStatus::deserialize(&storage_node["status"]).unwrap_or_default()
}

/// Builds as much of a claim or VolumeSnapshot as an Event about it needs.
pub fn referent(resource: Resource<'_>, reference: &ClaimRef) -> Value {
    json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": reference})
}
