//! The devices of a machine, read from sysfs and procfs.
//!
//! Owns the kernel's layout of both: everything is a function of the files below one root, so a captured or synthetic
//! tree ([`fixture`]) stands for a machine. Must never write to the real ones, or open a device. Start reading at
//! [`scan`].

mod disks;
pub mod fixture;
mod interfaces;
mod inventory;
mod labels;
mod names;
mod nodes;
mod pci;
mod problems;
mod sensors;
mod sysfs;
#[cfg(test)]
mod tests;
mod threads;
mod usb;

use std::path::Path;

use device_api::{Device, Kind};

pub use labels::labels;
pub use sensors::sensors;

use inventory::Inventory;
use sysfs::Folder;

/// Lists the devices below `root`, which holds `sys` and `proc`, sorted by name.
///
/// A device that comes or goes meanwhile is left out, or lacks interfaces and nodes; the kernel then sends an event.
/// Mounts and routes change without a uevent, so `used_by_machine` is only as recent as the scan.
pub fn scan(root: &Path) -> Vec<Device> {
    let Ok(sys) = Folder::open(&root.join("sys")) else { return Vec::new() };
    let mut inventory = Inventory::default();
    let ((), interfaces) = threads::join(|| pci::add(&sys, &mut inventory), || interfaces::list(&sys));
    usb::add(&sys, &mut inventory);
    nodes::add(&sys, &mut inventory);
    if let Err(error) = interfaces.and_then(|listed| interfaces::add(root, &sys, listed, &mut inventory)) {
        inventory.assume_used(&[Kind::Network], &error);
    }
    if let Err(error) = disks::add(root, &sys, &mut inventory) {
        inventory.assume_used(&[Kind::Nvme, Kind::Storage], &error);
    }
    inventory.propagate_sriov_attributes();
    problems::add(&mut inventory);
    let mut devices = inventory.devices;
    names::add(root, &mut devices);
    for device in &mut devices {
        device.nodes.sort();
    }
    devices.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    devices
}
