//! The causes that keep a device from working, and their remedies.

use std::collections::HashMap;

use device_api::{Bus, Device, Kind, Problem};

use crate::inventory::Inventory;
use crate::nodes;

const NVIDIA: u16 = 0x10de;
/// ASPEED and Matrox. Their GPUs are the displays of BMCs, so a missing driver is not reported.
const BMC_VENDORS: [u16; 2] = [0x1a03, 0x102b];

const NVIDIA_LAYER: &str = "add NVIDIA's driver as a layer under machine.layers; see docs/hardware/layers.md";
const CABLE: &str = "check the cable, the transceiver and the port of the switch";

fn problem(reason: impl Into<String>, remedy: &str) -> Problem {
    Problem { reason: reason.into(), remedy: remedy.to_owned() }
}

pub(crate) fn unresponsive() -> Problem {
    problem(
        "it does not answer on the bus",
        "look for PCIe errors in the kernel's log, and switch the machine off and on",
    )
}

pub(crate) fn partitioned(mode: &str) -> Problem {
    problem(format!("it is partitioned ({mode})"), "set its compute partition to SPX; partitions are not offered")
}

pub(crate) fn dead_controller() -> Problem {
    problem("the controller is dead", "look for its errors in the kernel's log; replace it if a reboot does not help")
}

/// Gives each device that has no problem yet the first one that applies.
pub(crate) fn add(inventory: &mut Inventory) {
    let mut blockers: HashMap<u32, String> = HashMap::new();
    if inventory.devices.iter().any(nodes::is_bound_for_vfio) {
        for device in inventory.devices.iter().filter(|device| blocks_iommu_group(device)) {
            blockers.extend(device.iommu_group.map(|group| (group, device.address.clone())));
        }
    }
    for device in inventory.devices.iter_mut().filter(|device| device.problem.is_none()) {
        device.problem =
            driver_problem(device).or_else(|| vfio_problem(device, &blockers)).or_else(|| carrier_problem(device));
    }
    for &(function, card) in &inventory.functions {
        if has_no_carrier(&inventory.devices[card]) {
            let problem =
                problem(format!("its physical function {} has no carrier", inventory.devices[card].address), CABLE);
            let function = &mut inventory.devices[function];
            // The card's lost carrier is the root cause, and replaces the function's own.
            if function.problem.is_none() || function.problem == carrier_problem(function) {
                function.problem = Some(problem);
            }
        }
    }
}

fn driver_problem(device: &Device) -> Option<Problem> {
    let needs_one = matches!(device.kind, Kind::Gpu | Kind::Network | Kind::Nvme | Kind::Fpga | Kind::Accelerator);
    if device.bus != Bus::Pci || !needs_one || BMC_VENDORS.contains(&device.vendor) {
        return None;
    }
    let is_missing = match device.driver.as_deref() {
        Some("nouveau") => {
            let remedy = format!("keep nouveau from loading, and {NVIDIA_LAYER}");
            return Some(problem("the driver nouveau is bound, which cannot run CUDA", &remedy));
        }
        // It is only the transport, and the GPU's own driver binds one level down.
        Some("virtio-pci") => device.kind == Kind::Gpu && device.nodes.is_empty(),
        driver => driver.is_none(),
    };
    let remedy = if device.vendor == NVIDIA && device.kind == Kind::Gpu {
        NVIDIA_LAYER
    } else if device.parent.is_some() {
        "name a driver for it under machine.devices.sriov"
    } else {
        "look for the driver's errors in the kernel's log; if the image lacks it, add it as a layer; see \
         docs/hardware/layers.md"
    };
    is_missing.then(|| problem("no driver is bound", remedy))
}

/// Returns whether a device keeps VFIO from opening its IOMMU group, although binding the others succeeds.
fn blocks_iommu_group(device: &Device) -> bool {
    let has_host_driver = device.driver.as_deref().is_some_and(|driver| driver != "pci-stub");
    let is_pci_bridge = device.class >> 8 == 0x0604;
    has_host_driver && !is_pci_bridge && !nodes::is_bound_for_vfio(device)
}

fn vfio_problem(device: &Device, blockers: &HashMap<u32, String>) -> Option<Problem> {
    if !nodes::is_bound_for_vfio(device) {
        return None;
    }
    let Some(group) = device.iommu_group.filter(|_| nodes::has(device, "/dev/vfio/")) else {
        return Some(problem("no IOMMU isolates it", "turn the IOMMU on in the machine's firmware"));
    };
    let reason =
        format!("it shares IOMMU group {group} with {}, which has a driver of the host", blockers.get(&group)?);
    Some(problem(reason, "bind the whole group to vfio-pci, or use a virtual function or another slot"))
}

fn carrier_problem(device: &Device) -> Option<Problem> {
    let up = device.interfaces.iter().find(|interface| interface.carrier.is_some())?;
    has_no_carrier(device).then(|| problem(format!("{} has no carrier", up.name), CABLE))
}

/// An interface that is down says nothing about its cable, and one port with a carrier is enough.
fn has_no_carrier(device: &Device) -> bool {
    device.interfaces.iter().filter_map(|interface| interface.carrier).max() == Some(false)
}
