//! The devices that a scan has found so far.

use std::collections::HashMap;
use std::io;

use device_api::{Bus, Device, Kind};

use crate::sysfs;

#[derive(Default)]
pub(crate) struct Inventory {
    pub devices: Vec<Device>,
    /// Pairs of a virtual function and its card, as positions in `devices`.
    pub functions: Vec<(usize, usize)>,
    by_address: HashMap<String, usize>,
}

/// Returns the name of the device at an address.
pub(crate) fn name(bus: Bus, address: &str) -> String {
    format!("{}-{}", bus.as_str(), address.replace([':', '.'], "-"))
}

impl Inventory {
    /// Adds a device and returns its position.
    pub fn push(&mut self, device: Device) -> usize {
        let position = self.devices.len();
        self.by_address.insert(device.address.clone(), position);
        self.devices.push(device);
        position
    }

    /// Returns the device that the interface, disk or node at a path of sysfs belongs to.
    pub fn owner(&mut self, path: &str) -> Option<&mut Device> {
        let position = self.position(path)?;
        self.devices.get_mut(position)
    }

    /// Returns the position of the [`owner`](Self::owner) of a path.
    pub fn position(&self, path: &str) -> Option<usize> {
        self.by_address.get(sysfs::owner(path)?).copied()
    }

    /// Marks every device on a path as used, since a hub or a controller gives access to all devices behind it.
    pub fn mark_used(&mut self, path: &str, reason: &str) {
        for &position in path.split('/').filter_map(|part| self.by_address.get(part)) {
            self.devices[position].used_by_machine.get_or_insert_with(|| reason.to_owned());
        }
    }

    /// Marks devices of these kinds as used, and all USB devices and bridges, because their use could not be read.
    pub fn assume_used(&mut self, kinds: &[Kind], error: &io::Error) {
        let may_be_used = |kind| kinds.contains(&kind) || [Kind::Usb, Kind::Bridge].contains(&kind);
        for device in self.devices.iter_mut().filter(|device| may_be_used(device.kind)) {
            device.used_by_machine.get_or_insert_with(|| format!("its use is unknown: {error}"));
        }
    }

    /// Copies firmware and link speed from each physical function to its virtual functions. A physical function counts
    /// as used if one of those is, since they depend on it.
    pub fn propagate_sriov_attributes(&mut self) {
        for &(function, card) in &self.functions {
            let Ok([function, card]) = self.devices.get_disjoint_mut([function, card]) else { continue };
            if function.firmware.is_none() {
                function.firmware.clone_from(&card.firmware);
            }
            let speed = card.interfaces.iter().find_map(|interface| interface.speed);
            for interface in function.interfaces.iter_mut().filter(|interface| interface.carrier == Some(true)) {
                interface.speed = speed;
            }
            if card.used_by_machine.is_none() {
                card.used_by_machine.clone_from(&function.used_by_machine);
            }
        }
    }
}
