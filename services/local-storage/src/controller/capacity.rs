//! Tells the scheduler how much space each node has in each StorageClass (KEP-1472).
//!
//! Each Node gets a StorageNode, in whose status the node reports its disks. From that status, the controller derives
//! one CSIStorageCapacity for each class that the node can serve. All functions are pure.

use api_types::{Meta as _, Object as _};
use controller::crd::MANAGED_BY;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use storage_api::{DRIVER, Layout, StorageNode, TOPOLOGY_KEY};

use super::NAMESPACE;
use super::kinds::{CsiStorageCapacity, Node, StorageClass, format_bytes};
use super::plan::Plan;
use crate::NAME;

const MIB: u64 = 1 << 20;
/// The number of hexadecimal digits of the hash in the name of a CSIStorageCapacity.
const NAME_DIGITS: usize = 20;

/// Returns the SHA-256 of `parts` in hexadecimal. Callers use a prefix of it to build short, unique object names.
pub fn digest(parts: &[&str]) -> String {
    hex::encode(Sha256::digest(parts.join("/")))
}

/// Creates the StorageNode of a Node, because a node has no permission to do that itself.
pub fn reconcile_node(plan: &mut Plan<'_>, node: &Node) {
    if plan.get::<StorageNode>("", node.name()).is_none() {
        let metadata = json!({"name": node.name(), "ownerReferences": [node.owner_reference()]});
        plan.create::<StorageNode>(json!({"metadata": metadata, "spec": {"nodeName": node.name()}}));
    }
}

/// Creates or updates the CSIStorageCapacities of one node.
pub fn reconcile_storage_node(plan: &mut Plan<'_>, storage_node: &StorageNode) {
    let node = storage_node.name();
    for class in plan.list::<StorageClass>() {
        let Some(sizes) = size_fields(storage_node, &class) else { continue };
        let name = format!("{NAME}-{}", &digest(&[node, class.name()])[..NAME_DIGITS]);
        if let Some(existing) = plan.get::<CsiStorageCapacity>(NAMESPACE, &name) {
            plan.patch(&*existing, sizes);
            continue;
        }
        let mut capacity = sizes;
        let labels = json!({MANAGED_BY: NAME, "csi.storage.k8s.io/drivername": DRIVER});
        capacity["metadata"] = json!({"namespace": NAMESPACE, "name": name, "labels": labels});
        capacity["storageClassName"] = class.name().into();
        capacity["nodeTopology"] = json!({"matchLabels": {TOPOLOGY_KEY: node}});
        plan.create::<CsiStorageCapacity>(capacity);
    }
}

/// Deletes a CSIStorageCapacity whose node, disk or class is gone.
pub fn reconcile_capacity(plan: &mut Plan<'_>, capacity: &CsiStorageCapacity) {
    let node = capacity.node_topology.match_labels.get(TOPOLOGY_KEY).map_or("", String::as_str);
    let storage_node = plan.get::<StorageNode>("", node);
    let class = plan.get::<StorageClass>("", &capacity.storage_class_name);
    let is_offered = match (storage_node, class) {
        (Some(storage_node), Some(class)) => size_fields(&storage_node, &class).is_some(),
        _ => false,
    };
    if !is_offered {
        plan.delete(capacity);
    }
}

/// Returns the two sizes of a CSIStorageCapacity, or `None` if the node cannot serve the class. The scheduler compares
/// a claim only with `maximumVolumeSize`.
fn size_fields(storage_node: &StorageNode, class: &StorageClass) -> Option<Value> {
    if class.provisioner != DRIVER {
        return None;
    }
    let is_block = false;
    let layout = Layout::parse(class.parameter_pairs(), is_block).ok()?;
    let disk = storage_node.status.disk(&layout.disk)?;
    let whole_mebibytes = |bytes: u64| format_bytes(bytes / MIB * MIB);
    Some(json!({
        "capacity": whole_mebibytes(disk.available_bytes),
        "maximumVolumeSize": whole_mebibytes(layout.largest_on(disk)),
    }))
}
