//! Tells the scheduler the room of each node in each class, as CSIStorageCapacity (KEP-1472). Pure.

use apimachinery::meta;
use apimachinery::tree::str_at;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use storage_api::{DRIVER, Layout, TOPOLOGY_KEY};

use super::plan::Plan;
use super::request::{format_bytes, parameters};
use super::{MANAGED_BY, NAMESPACE};
use crate::NAME;
use crate::resources::{self, CAPACITIES, CLASSES, STORAGE_NODES};

/// Returns a SHA-256 in hexadecimal, for names that must be short.
pub fn digest(parts: &[&str]) -> String {
    format!("{:x}", Sha256::digest(parts.join("/")))
}

/// Gives a Node the object in which it reports its disks. It may not create one itself.
pub fn register(plan: &mut Plan<'_>, node: &Value) -> Option<()> {
    let name = meta::name(node);
    if plan.get(STORAGE_NODES, "", name).is_none() {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": name, "uid": meta::uid(node)});
        let metadata = json!({"name": name, "ownerReferences": [owner]});
        plan.create(STORAGE_NODES, json!({"metadata": metadata, "spec": {"nodeName": name}}));
    }
    None
}

pub fn publish(plan: &mut Plan<'_>, storage_node: &Value) -> Option<()> {
    let node = meta::name(storage_node);
    for class in plan.list(CLASSES) {
        let Some(sizes) = sizes(storage_node, &class) else { continue };
        let name = format!("{NAME}-{}", &digest(&[node, meta::name(&class)])[..20]);
        if let Some(existing) = plan.get(CAPACITIES, NAMESPACE, &name) {
            plan.patch(CAPACITIES, &existing, sizes);
            continue;
        }
        let mut capacity = sizes;
        let labels = json!({MANAGED_BY: NAME, "csi.storage.k8s.io/drivername": DRIVER});
        capacity["metadata"] = json!({"namespace": NAMESPACE, "name": name, "labels": labels});
        capacity["storageClassName"] = meta::name(&class).into();
        capacity["nodeTopology"] = json!({"matchLabels": {TOPOLOGY_KEY: node}});
        plan.create(CAPACITIES, capacity);
    }
    None
}

/// Deletes a capacity whose node, disk or class is gone.
pub fn withdraw(plan: &mut Plan<'_>, capacity: &Value) -> Option<()> {
    let storage_node = plan.get(STORAGE_NODES, "", str_at(capacity, &["nodeTopology", "matchLabels", TOPOLOGY_KEY]));
    let class = plan.get(CLASSES, "", str_at(capacity, &["storageClassName"]));
    if storage_node.zip(class).and_then(|(storage_node, class)| sizes(&storage_node, &class)).is_none() {
        plan.delete(CAPACITIES, capacity);
    }
    None
}

/// The scheduler compares a claim with `maximumVolumeSize` alone.
fn sizes(storage_node: &Value, class: &Value) -> Option<Value> {
    (class["provisioner"] == DRIVER).then_some(())?;
    let layout = Layout::parse(parameters(class), false).ok()?;
    let disk = resources::node_status(storage_node).disks.into_iter().find(|disk| disk.name == layout.disk)?;
    let [capacity, largest] = [disk.available_bytes, layout.largest_on(&disk)].map(|bytes| bytes >> 20 << 20);
    Some(json!({"capacity": format_bytes(capacity), "maximumVolumeSize": format_bytes(largest)}))
}
