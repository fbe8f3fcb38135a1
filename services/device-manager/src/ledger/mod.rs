//! The record of who has which unit. Pure.
//!
//! A unit is what one allocation gets: a device, or one of its replicas. The kubelet allocates extended resources and
//! the scheduler allocates claims, and neither knows of the other. No container starts without passing through here.

mod release;

use std::collections::BTreeMap;
use std::sync::Arc;

use device_api::{Allocation, Device, Owner};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::classes::DeviceClass;
pub use release::{LivePod, Observation};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ledger {
    last_serial: u64,
    /// By the name of the unit.
    holds: BTreeMap<String, Hold>,
}

/// The allocation of one unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Hold {
    /// The device as it was when it was allocated.
    pub device: Arc<Device>,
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
        let hold = Hold { device, class, owner, pods: Vec::new(), serial: self.last_serial, unclaimed_since: None };
        self.holds.insert(unit.to_owned(), hold);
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
