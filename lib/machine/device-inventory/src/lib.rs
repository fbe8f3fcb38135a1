//! The devices of a machine, read from sysfs and procfs.
//!
//! Owns the kernel's layout of both: everything is a function of the files below one root, so a captured or made tree
//! ([`fixture`]) stands for a machine. Must never write to the real ones, or open a device. Start reading at [`scan`].

mod disks;
pub mod fixture;
mod found;
mod interfaces;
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

use found::Found;
use sysfs::Folder;

/// Lists the devices below `root`, which holds `sys` and `proc`, sorted by name.
///
/// A device that comes or goes meanwhile is left out, or lacks interfaces and nodes; the kernel then sends an event.
/// Mounts and routes change without a uevent, so `used_by_machine` is only as recent as the scan.
pub fn scan(root: &Path) -> Vec<Device> {
    let Ok(sys) = Folder::open(&root.join("sys")) else { return Vec::new() };
    let mut found = Found::default();
    let ((), interfaces) = threads::join(|| pci::add(&sys, &mut found), || interfaces::list(&sys));
    usb::add(&sys, &mut found);
    nodes::add(&sys, &mut found);
    if let Err(error) = interfaces.and_then(|listed| interfaces::add(root, &sys, listed, &mut found)) {
        found.assume_used(&[Kind::Network], &error);
    }
    if let Err(error) = disks::add(root, &sys, &mut found) {
        found.assume_used(&[Kind::Nvme, Kind::Storage], &error);
    }
    found.complete_cards_and_functions();
    problems::add(&mut found);
    let mut devices = found.devices;
    names::add(root, &mut devices);
    for device in &mut devices {
        device.nodes.sort();
    }
    devices.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    devices
}
