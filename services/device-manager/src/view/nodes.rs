//! Lets each device node reach pods through only one device. Pure.
//!
//! The members of an IOMMU group have a node in common, and so have NVMe controllers that share a namespace. And a
//! container's access is by number, so it outlasts a removed device and leads to the next one that gets the number.

use std::collections::BTreeMap;

use device_api::{Device, Node};

use super::Entry;
use crate::classes::Withheld;
use crate::ledger::{Allocation, Ledger};

/// The nodes that all devices of a driver need, and that give access to none by themselves.
const SHARED: [&str; 7] = [
    "/dev/kfd",
    "/dev/infiniband/rdma_cm",
    "/dev/vfio/vfio",
    "/dev/nvidiactl",
    "/dev/nvidia-modeset",
    "/dev/nvidia-uvm",
    "/dev/nvidia-uvm-tools",
];

type DeviceNumber = (bool, u32, u32);

fn number(node: &Node) -> DeviceNumber {
    (node.is_block, node.major, node.minor)
}

fn is_exclusive(node: &Node) -> bool {
    !SHARED.contains(&node.path.as_str())
}

/// Names the device that a node stands for. The instances of a GPU all have its node, besides their own.
fn owner<'a>(device: &'a Device, node: &Node) -> &'a str {
    let is_of_gpu = device.profile.is_some() && !node.path.starts_with("/dev/nvidia-caps/");
    device.parent.as_deref().filter(|_| is_of_gpu).unwrap_or(&device.name)
}

/// Returns whether the allocation's containers were started with another device, or with this one under another number.
///
/// Only the first node by path counts, which is that of the device itself. Pods remove the others in ordinary use,
/// when they delete a partition or detach a USB driver.
pub fn is_outdated(allocation: &Allocation, device: &Device) -> bool {
    let first = allocation.device.nodes.iter().filter(|node| is_exclusive(node)).min();
    let serials = allocation.device.serial.as_ref().zip(device.serial.as_ref());
    first.is_some_and(|first| device.nodes.iter().all(|node| number(node) != number(first)))
        || serials.is_some_and(|(allocated, present)| allocated != present)
}

/// Withholds the devices that have a node of another, and reports those that their pods can no longer reach.
/// The entries are sorted by name.
pub fn enforce_exclusive(entries: &mut [Entry], ledger: &mut Ledger) {
    // Each number has the name of its device, and whether pods have that.
    let mut owners: BTreeMap<DeviceNumber, (String, bool)> = BTreeMap::new();
    let mut is_outdated_by_name: BTreeMap<String, bool> = BTreeMap::new();
    for (_, allocation) in ledger.iter() {
        let own = allocation.nodes.iter().filter(|node| is_exclusive(node));
        owners.extend(own.map(|node| (number(node), (owner(&allocation.device, node).to_owned(), true))));
        let index = entries.binary_search_by(|entry| entry.device.name.cmp(&allocation.device.name));
        *is_outdated_by_name.entry(allocation.device.name.clone()).or_default() |=
            index.is_ok_and(|index| is_outdated(allocation, &entries[index].device));
    }
    let mut offered: Vec<&mut Entry> = entries.iter_mut().filter(|e| e.class.is_some() && !e.is_gone).collect();
    // After a reboot, allocations have no nodes yet. Their devices still come first.
    offered.sort_by_cached_key(|entry| !is_outdated_by_name.contains_key(&entry.device.name));
    for entry in offered {
        let outdated = is_outdated_by_name.get(&entry.device.name).copied();
        let is_allocated = outdated.is_some();
        if let Some(withheld) = acquire(&mut owners, &entry.device, is_allocated) {
            if is_allocated {
                entry.report(withheld.to_string(), "Delete the pods that have either device.");
            } else {
                entry.class = None;
            }
            (entry.withheld, entry.is_draining) = (Some(withheld), is_allocated);
        } else if outdated == Some(true) {
            entry.report("it has been replaced or plugged in again".to_owned(), "Delete the pods that have it.");
        }
        if is_allocated && entry.is_accessible() {
            ledger.extend_claims(&entry.device);
        }
    }
}

/// Records the device as the owner of all its device numbers, or returns the conflict.
fn acquire(
    owners: &mut BTreeMap<DeviceNumber, (String, bool)>,
    device: &Device,
    is_allocated: bool,
) -> Option<Withheld> {
    let own = || device.nodes.iter().filter(|node| is_exclusive(node));
    for node in own() {
        if let Some((other, is_in_pod)) = owners.get(&number(node)).filter(|(name, _)| name != owner(device, node)) {
            let path = node.path.clone();
            let other = other.clone();
            return Some(if *is_in_pod {
                Withheld::AllocatedNode { path, other }
            } else {
                Withheld::SharedNode { path, other }
            });
        }
    }
    for node in own() {
        owners.entry(number(node)).or_insert_with(|| (owner(device, node).to_owned(), is_allocated));
    }
    None
}
