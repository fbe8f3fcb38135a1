//! Devices, classes and pods for unit tests.

use std::collections::BTreeSet;
use std::sync::Arc;

use device_api::{Class, Device, Kind, Network, Node, Owner, Problem, Settings, Sriov};

use crate::ledger::{Ledger, LivePod, PodReference};
use crate::view::{Discovered, RequestKind, View};

fn node(path: String, major: u32, minor: u32) -> Node {
    Node { path, major, minor, is_block: false }
}

fn on_bus(name: &str, bus: u8, kind: Kind, driver: &str) -> Device {
    let name = format!("{name}-{bus}");
    let address = format!("0000:{bus:02x}:00.0");
    with_driver(Device { name, address, kind, ..Device::default() }, driver)
}

pub fn with_driver(device: Device, driver: &str) -> Device {
    Device { driver: Some(driver.to_owned()), ..device }
}

/// Returns the AMD GPU `gpu-BUS`.
pub fn gpu(bus: u8) -> Device {
    let minor = 128 + u32::from(bus);
    Device {
        nodes: vec![node(format!("/dev/dri/renderD{minor}"), 226, minor)],
        ..on_bus("gpu", bus, Kind::Gpu, "amdgpu")
    }
}

/// Returns the network card `card-BUS`.
pub fn card(bus: u8) -> Device {
    Device { sriov: Some(Sriov { count: 2, limit: 7 }), ..on_bus("card", bus, Kind::Network, "igb") }
}

/// Returns its virtual function `card-BUS-vf-NUMBER`.
pub fn function(bus: u8, number: u16) -> Device {
    let card = with_driver(card(bus), "igbvf");
    let name = format!("{}-vf-{number}", card.name);
    let address = format!("0000:{bus:02x}:10.{number}");
    Device { name, address, parent: Some(card.name.clone()), function: Some(number), sriov: None, ..card }
}

pub fn vfio(device: Device, group: u32) -> Device {
    let nodes = vec![node(format!("/dev/vfio/{group}"), 240, group)];
    Device { iommu_group: Some(group), nodes, ..with_driver(device, "vfio-pci") }
}

pub fn unhealthy(device: Device) -> Device {
    Device { problem: Some(Problem { reason: "it is on fire".into(), remedy: String::new() }), ..device }
}

pub fn class(name: &str, selector: &str) -> Class {
    let selector = selector.to_owned().try_into().unwrap();
    let resource_name = device_api::resource_name(name);
    Class { name: name.to_owned(), selector, resource_name, replicas: 1, network: Network::default() }
}

pub fn settings(classes: Vec<Class>) -> Settings {
    Settings { classes, ..Settings::default() }
}

/// Returns a claim whose UID is its name.
pub fn claim(name: &str) -> Owner {
    Owner::Claim { namespace: "default".into(), name: name.into(), uid: name.into() }
}

pub fn live_pod(name: &str, uid: &str) -> LivePod {
    let reference = PodReference { namespace: "default".into(), name: name.into(), uid: uid.into() };
    LivePod { reference, resources: BTreeSet::new(), init_resources: BTreeSet::new(), claims: BTreeSet::new() }
}

pub fn found(settings: &Settings, devices: &[Device]) -> Vec<Discovered> {
    devices.iter().map(|device| Discovered::new(settings, device.clone(), Arc::default())).collect()
}

/// Returns the view after these units have been allocated.
pub fn view_of(settings: &Settings, devices: &[Device], allocations: &[(&str, Owner)]) -> View {
    let found = found(settings, devices);
    allocations.iter().fold(View::new(&found, Ledger::default()), |view, (unit, owner)| {
        View::new(&found, view.reserve(&[(*unit).to_owned()], owner, RequestKind::Allocate).unwrap())
    })
}
