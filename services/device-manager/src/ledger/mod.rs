//! The record of who has which unit. Pure.
//!
//! A unit is what one allocation gets: a device, or one of its replicas. The kubelet allocates extended resources and
//! the scheduler allocates claims, and neither knows of the other. No container starts without passing through here.

mod release;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use device_api::{Allocation, Device, Node, Owner};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::classes::DeviceClass;
pub use release::{LivePod, Observation};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ledger {
    last_serial: u64,
    /// The ID of the boot in which the nodes of the holds have their numbers.
    #[serde(default)]
    boot: String,
    /// By the name of the unit.
    holds: BTreeMap<String, Hold>,
}

/// The allocation of one unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hold {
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
    /// The time in seconds since which no pod has accounted for it.
    #[serde(skip)]
    unclaimed_since: Option<u64>,
}

impl Hold {
    pub fn allocation(&self) -> Allocation {
        let pods = self.pods.iter().map(|pod| format!("{}/{}", pod.namespace, pod.name)).collect();
        Allocation { owner: self.owner.clone(), pods }
    }

    /// Tells whether a pod has been seen with the unit as an extended resource. Until then, the admission for which the
    /// kubelet took it may have broken off.
    pub fn is_by_pod(&self) -> bool {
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
    pub fn get(&self, unit: &str) -> Option<&Hold> {
        self.holds.get(unit)
    }

    /// Iterates over the names of the units that are held, with their holds.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Hold)> {
        self.holds.iter().map(|(unit, hold)| (unit.as_str(), hold))
    }

    /// Finds a hold on a part of the device, or on the device that it is a part of.
    pub fn overlapping(&self, device: &Device) -> Option<&Hold> {
        let is_part = |part: &Device, whole: &Device| part.parent.as_ref() == Some(&whole.name);
        self.holds.values().find(|hold| is_part(&hold.device, device) || is_part(device, &hold.device))
    }

    /// Records a new allocation, in the place of any earlier one.
    pub fn insert(&mut self, unit: &str, device: &Arc<Device>, class: &Arc<DeviceClass>, owner: &Owner) {
        self.last_serial += 1;
        let (device, class, owner) = (Arc::clone(device), Arc::clone(class), owner.clone());
        let (nodes, serial) = (device.nodes.iter().cloned().collect(), self.last_serial);
        let hold = Hold { device, nodes, class, owner, pods: Vec::new(), serial, unclaimed_since: None };
        self.holds.insert(unit.to_owned(), hold);
    }

    /// Records that a container starts with the device as it is now.
    pub fn refresh(&mut self, unit: &str, device: &Device) {
        let Some(hold) = self.holds.get_mut(unit) else { return };
        // The rest stays: a card that is in its pod has lost the interfaces by which it is known.
        let held = Arc::make_mut(&mut hold.device);
        (held.nodes, held.serial) = (device.nodes.clone(), device.serial.clone());
        // The kubelet's last container has ended, whereas a claim may have others.
        if hold.owner == Owner::Kubelet {
            hold.nodes.clear();
        }
        hold.nodes.extend(device.nodes.iter().cloned());
    }

    /// Adds a device's nodes to the claims that hold it. Their containers can get them without notice, since the
    /// kubelet does not prepare a claim again when it restarts one.
    pub fn extend_claims(&mut self, device: &Device) {
        for hold in self.holds.values_mut().filter(|h| h.owner != Owner::Kubelet && h.device.name == device.name) {
            hold.nodes.extend(device.nodes.iter().cloned());
        }
    }

    /// Forgets what containers had if the machine has rebooted. The holds stay, for the containers that follow.
    pub fn enter_boot(&mut self, boot: &str) {
        if self.boot == boot {
            return;
        }
        boot.clone_into(&mut self.boot);
        for hold in self.holds.values_mut() {
            let held = Arc::make_mut(&mut hold.device);
            (held.nodes, held.serial, hold.nodes) = (Vec::new(), None, BTreeSet::new());
        }
    }

    /// Releases the units of the claim with this UID.
    pub fn release_claim(&mut self, claim: &str) {
        self.holds.retain(|_, hold| !matches!(&hold.owner, Owner::Claim { uid, .. } if uid == claim));
    }

    /// Returns the serial of the newest allocation.
    pub fn last_serial(&self) -> u64 {
        self.last_serial
    }
}
