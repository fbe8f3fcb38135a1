//! PCI Express slots: a root port each, with the device that is in it.

use serde_json::{Value, json};

use crate::hardware::{Expansion, Hardware};

/// Returns the options for the slots of a machine.
pub fn options(hardware: &Hardware) -> Vec<(&'static str, String)> {
    let mut options = Vec::new();
    for (slot, content) in hardware.slots.iter().enumerate() {
        let bus = bus(slot);
        options.push(("-device", root_port(&bus, hardware.cards.len() + slot)));
        // Any slot may get a disk later.
        options.push(("-blockdev", format!("driver=null-co,node-name={bus}-disk,read-zeroes=on")));
        options.extend(content.map(|device| ("-device", properties(slot, device).to_string())));
    }
    options
}

/// Returns the value of `-device` for a root port. Each needs a number of its own.
pub fn root_port(bus: &str, number: usize) -> String {
    format!("pcie-root-port,id={bus},chassis={}", 1 + number)
}

/// Describes a device in a slot, for `-device` and for `device_add` alike.
pub fn properties(slot: usize, device: Expansion) -> Value {
    let bus = bus(slot);
    let properties = match device {
        Expansion::VirtioGpu => json!({"driver": "virtio-gpu-pci"}),
        Expansion::Vga => json!({"driver": "VGA", "romfile": ""}),
        Expansion::Nvme => json!({"driver": "nvme", "drive": format!("{bus}-disk"), "serial": bus}),
        Expansion::Igb => json!({"driver": "igb", "romfile": ""}),
    };
    in_slot(slot, properties)
}

/// Completes the properties of a device with its place.
pub fn in_slot(slot: usize, mut properties: Value) -> Value {
    properties["id"] = device_id(slot).into();
    properties["bus"] = bus(slot).into();
    properties
}

pub fn device_id(slot: usize) -> String {
    format!("{}-device", bus(slot))
}

fn bus(slot: usize) -> String {
    format!("slot{slot}")
}
