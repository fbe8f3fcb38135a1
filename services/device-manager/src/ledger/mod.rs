//! The record of who has which unit. Pure.
//!
//! A unit is what one allocation gets: a device, or one of its replicas. The kubelet allocates extended resources and
//! the scheduler allocates claims, and neither knows of the other. No container starts without passing through here.

mod release;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use device_api::{Device, Node, Owner};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::classes::DeviceClass;
pub use release::{LivePod, Observation};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ledger {
    last_serial: u64,
    /// The boot ID for which the recorded device numbers are valid.
    #[serde(default)]
    boot: String,
    /// By the name of the unit.
    #[serde(rename = "holds")]
    allocations: BTreeMap<String, Allocation>,
}

/// The allocation of one unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Allocation {
    /// The device as it was when it was allocated, but with the nodes and serial of the last start in this boot.
    pub device: Arc<Device>,
    /// The nodes that its containers may be able to open, whichever device has their numbers by now.
    #[serde(default)]
    pub nodes: BTreeSet<Node>,
    /// Applies until the release, whatever the configuration says by then.
    pub class: Arc<DeviceClass>,
    pub owner: Owner,
    /// Empty at first: neither API tells a plugin which pod it serves.
    pub pods: Vec<PodReference>,
    /// Tells successive allocations of a unit apart.
    pub serial: u64,
    /// The time, in seconds of a monotonic clock, since which no pod has been found for it.
    #[serde(skip)]
    orphaned_since: Option<u64>,
}

impl Allocation {
    pub fn status(&self) -> device_api::Allocation {
        let pods = self.pods.iter().map(|pod| format!("{}/{}", pod.namespace, pod.name)).collect();
        device_api::Allocation { owner: self.owner.clone(), pods }
    }

    /// Returns whether a pod is known to have the unit as an extended resource. Until then, the pod admission for which
    /// the kubelet allocated it may have failed.
    pub fn is_bound(&self) -> bool {
        self.owner == Owner::Kubelet && !self.pods.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodReference {
    pub namespace: String,
    pub name: String,
    /// Empty for a static pod that has no mirror yet.
    pub uid: String,
}

impl PodReference {
    /// Returns as much of the object as an Event needs.
    pub fn object(&self) -> Value {
        let metadata = json!({"namespace": self.namespace, "name": self.name, "uid": self.uid});
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata})
    }
}

impl Ledger {
    pub fn get(&self, unit: &str) -> Option<&Allocation> {
        self.allocations.get(unit)
    }

    /// Iterates over the allocations, with the names of their units.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Allocation)> {
        self.allocations.iter().map(|(unit, allocation)| (unit.as_str(), allocation))
    }

    /// Finds an allocation of a part of the device, or of the device that it is a part of.
    pub fn overlapping(&self, device: &Device) -> Option<&Allocation> {
        let is_part = |part: &Device, whole: &Device| part.parent.as_ref() == Some(&whole.name);
        self.allocations
            .values()
            .find(|allocation| is_part(&allocation.device, device) || is_part(device, &allocation.device))
    }

    /// Records a new allocation, in the place of any earlier one.
    pub fn insert(&mut self, unit: &str, device: &Arc<Device>, class: &Arc<DeviceClass>, owner: &Owner) {
        self.last_serial += 1;
        let device = Arc::clone(device);
        let class = Arc::clone(class);
        let owner = owner.clone();
        let nodes = device.nodes.iter().cloned().collect();
        let serial = self.last_serial;
        let allocation = Allocation { device, nodes, class, owner, pods: Vec::new(), serial, orphaned_since: None };
        self.allocations.insert(unit.to_owned(), allocation);
    }

    /// Records that a container starts with the device as it is now.
    pub fn refresh(&mut self, unit: &str, device: &Device) {
        let Some(allocation) = self.allocations.get_mut(unit) else { return };
        // The other fields stay: a card that is in a pod no longer shows the interfaces that identify it.
        let allocated = Arc::make_mut(&mut allocation.device);
        (allocated.nodes, allocated.serial) = (device.nodes.clone(), device.serial.clone());
        // The kubelet's last container has ended, whereas a claim may have others.
        if allocation.owner == Owner::Kubelet {
            allocation.nodes.clear();
        }
        allocation.nodes.extend(device.nodes.iter().cloned());
    }

    /// Adds a device's nodes to its allocations by claims. Their containers can get them without notice, since the
    /// kubelet does not prepare a claim again when it restarts one.
    pub fn extend_claims(&mut self, device: &Device) {
        for allocation in
            self.allocations.values_mut().filter(|h| h.owner != Owner::Kubelet && h.device.name == device.name)
        {
            allocation.nodes.extend(device.nodes.iter().cloned());
        }
    }

    /// Forgets the device nodes and serial numbers after a reboot. The allocations stay, for the restarted containers.
    pub fn set_boot_id(&mut self, boot: &str) {
        if self.boot == boot {
            return;
        }
        boot.clone_into(&mut self.boot);
        for allocation in self.allocations.values_mut() {
            let allocated = Arc::make_mut(&mut allocation.device);
            (allocated.nodes, allocated.serial, allocation.nodes) = (Vec::new(), None, BTreeSet::new());
        }
    }

    /// Releases the units of the claim with this UID.
    pub fn release_claim(&mut self, claim: &str) {
        self.allocations.retain(|_, allocation| !matches!(&allocation.owner, Owner::Claim { uid, .. } if uid == claim));
    }

    /// Returns the serial of the newest allocation.
    pub fn last_serial(&self) -> u64 {
        self.last_serial
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_its_field_names() {
        assert_eq!(json!(Ledger::default()), json!({"lastSerial": 0, "boot": "", "holds": {}}));
    }
}
