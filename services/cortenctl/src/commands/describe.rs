//! `cortenctl describe device` shows the details of one PCI or USB device, such as a GPU or a NIC: its health, the
//! class under which pods can request it, its users, and the attributes for selectors.

use std::sync::atomic::{AtomicBool, Ordering};

use device_api::{ATTRIBUTES, Attribute, AttributeValue, Device, DeviceStatus, Interface, Kind, Owner, Sensors};
use disk_layout::format_size;

use super::devices;
use crate::Global;
use crate::output::{self, Output};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Describe {
    /// Show a PCI or USB device with its health, its users and the attributes by which it can be selected
    Device {
        /// Name of the device, as shown by `get devices`, or its bus address
        name: String,
        #[command(flatten)]
        output: Output,
    },
}

/// A heading with its lines. An entry without lines is not shown.
type Entry = (&'static str, Vec<String>);

pub(crate) async fn run(Describe::Device { name, output }: Describe, global: &Global) -> anyhow::Result<()> {
    // Only device-manager knows the classes of devices. This flag is cleared if the device is found on a machine that
    // does not run that service.
    let knows_classes = AtomicBool::new(true);
    let results = devices::of_machines(global, |all, runs_device_manager| {
        let found = with_parts(all, &name);
        if found.is_empty() {
            return Err(tonic::Status::not_found(format!("no device {name} (see get devices --all)")).into());
        }
        if !runs_device_manager {
            knows_classes.store(false, Ordering::Relaxed);
        }
        Ok(found)
    });
    let (found, outcome) = results.await?.ignore_not_found().split();
    if found.is_empty() {
        return outcome;
    }
    let knows_classes = knows_classes.load(Ordering::Relaxed);
    let text =
        || found.iter().map(|(node, devices)| describe(node, devices, knows_classes)).collect::<Vec<_>>().join("\n");
    output::print_objects(output, &devices::objects(&found), text)?;
    outcome
}

/// Returns the named device, followed by its virtual functions or MIG instances (partitions of an NVIDIA GPU).
fn with_parts(mut all: Vec<DeviceStatus>, name: &str) -> Vec<DeviceStatus> {
    let by_name = all.iter().position(|status| status.device.name == name);
    // A MIG instance has the same address as its GPU. The GPU is listed first, so a search by address finds the GPU.
    let Some(index) = by_name.or_else(|| all.iter().position(|status| status.device.address == name)) else {
        return Vec::new();
    };
    let whole = all.remove(index);
    all.retain(|status| status.device.parent.as_ref() == Some(&whole.device.name));
    all.sort_by_key(|status| status.device.function);
    all.insert(0, whole);
    all
}

/// Renders the result of [`with_parts`]. `knows_classes` is false if the machine's device-manager is not running, in
/// which case no device has a class.
fn describe(node: &str, devices: &[DeviceStatus], knows_classes: bool) -> String {
    let Some((status, parts)) = devices.split_first() else { return String::new() };
    let device = &status.device;
    let mut entries = vec![("Name", vec![device.name.clone()]), ("Node", vec![node.to_owned()])];
    entries.extend(state(status));
    if knows_classes && lacks_only_a_class(status) {
        entries.push((
            "Not offered",
            vec!["no device class selects it; add one under machine.devices.classes".to_owned()],
        ));
    }
    entries.extend(hardware(device));
    entries.push(("Sensors", sensors(status.sensors)));
    entries.push((if device.sriov.is_some() { "Functions" } else { "Parts" }, parts.iter().map(part).collect()));
    entries.push(("Attributes", ATTRIBUTES.iter().map(|row| attribute(row, device)).collect()));
    let mut text = String::new();
    for (heading, lines) in entries {
        let mut heading = format!("{heading}:");
        for line in lines {
            // Only the first line gets the heading. Control characters are removed, because a USB device chooses its
            // own names and must not be able to control the terminal.
            text += &format!("{:16}{}\n", std::mem::take(&mut heading), line.replace(char::is_control, " "));
        }
    }
    text
}

/// Returns true if the device could be offered to pods, but no class selects it.
fn lacks_only_a_class(status: &DeviceStatus) -> bool {
    let device = &status.device;
    let reasons_not_to_offer = [&status.withheld, &device.used_by_machine, &device.unavailable];
    let is_spare = device.kind != Kind::Bridge
        && device.problem.is_none()
        && reasons_not_to_offer.iter().all(|reason| reason.is_none());
    is_spare && status.device_class.is_none()
}

fn state(status: &DeviceStatus) -> [Entry; 8] {
    let device = &status.device;
    let remedy = device.problem.iter().map(|problem| problem.remedy.clone()).filter(|remedy| !remedy.is_empty());
    let replicas = if status.replicas > 1 { format!(", {} replicas", status.replicas) } else { String::new() };
    let class = |name: &String| format!("{name} (DeviceClass {})", device_api::device_class_name(name));
    let allocations = status.allocations.iter().map(|allocation| match allocation.owner {
        Owner::Claim { .. } if !allocation.pods.is_empty() => {
            format!("{allocation} for {}", allocation.pods.join(", "))
        }
        _ => allocation.to_string(),
    });
    [
        ("Health", vec![devices::health(status).to_owned()]),
        ("Remedy", remedy.collect()),
        ("Class", vec![status.device_class.as_ref().map_or_else(|| "none".to_owned(), class)]),
        ("Resource", status.resource_name.iter().map(|name| format!("{name}{replicas}")).collect()),
        ("Withheld", status.withheld.iter().cloned().collect()),
        ("Used by host", device.used_by_machine.iter().cloned().collect()),
        ("Unavailable", device.unavailable.iter().cloned().collect()),
        ("Allocated to", allocations.collect()),
    ]
}

fn hardware(device: &Device) -> [Entry; 6] {
    let link = device.link.map(|link| format!("{} GT/s, x{}", f64::from(link.megatransfers) / 1000.0, link.lanes));
    let sriov = device.sriov.map(|sriov| format!("{} of at most {} virtual functions", sriov.count, sriov.limit));
    [
        ("Size", device.bytes.map(format_size).into_iter().collect()),
        ("Bridges", if device.bridges.is_empty() { Vec::new() } else { vec![device.bridges.join(" > ")] }),
        ("PCIe link", link.into_iter().collect()),
        ("SR-IOV", sriov.into_iter().collect()),
        ("Interfaces", device.interfaces.iter().map(interface).collect()),
        (
            "Device nodes",
            device.nodes.iter().map(|node| format!("{} ({}:{})", node.path, node.major, node.minor)).collect(),
        ),
    ]
}

fn interface(interface: &Interface) -> String {
    let state = match (interface.carrier, interface.speed) {
        (None, _) => "down".to_owned(),
        (Some(false), _) => "no carrier".to_owned(),
        (Some(true), None) => "up".to_owned(),
        (Some(true), Some(speed)) => format!("up, {speed} Mbit/s"),
    };
    format!("{} ({}), {state}", interface.name, interface.mac)
}

fn sensors(sensors: Sensors) -> Vec<String> {
    let readings = [
        sensors.celsius.map(|celsius| format!("{celsius:.0} °C")),
        sensors.watts.map(|watts| format!("{watts:.0} W")),
        sensors.utilization.map(|share| format!("{:.0}% busy", share * 100.0)),
        sensors.used_bytes.map(|bytes| format!("{} of memory in use", format_size(bytes))),
    ];
    readings.into_iter().flatten().collect()
}

fn part(status: &DeviceStatus) -> String {
    let device = &status.device;
    let facts = [
        device.function.map(|number| format!("number {number}")),
        device.profile.clone(),
        status.device_class.as_ref().map(|class| format!("class {class}")),
        Some(devices::health(status).to_owned()),
    ];
    let facts = facts.into_iter().flatten().chain(status.allocations.iter().map(ToString::to_string));
    format!("{}: {}", device.name, facts.collect::<Vec<_>>().join(", "))
}

/// Writes an attribute as a comparison that can be copied into a selector.
fn attribute(attribute: &Attribute, device: &Device) -> String {
    let value: serde_json::Value = match (attribute.read)(device) {
        AttributeValue::String(text) => text.into(),
        AttributeValue::Int(number) => number.into(),
        AttributeValue::Bool(flag) => flag.into(),
    };
    format!("{} == {value}", attribute.name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NIC_DESCRIPTION: &str = "\
Name:           nic
Node:           n1
Health:         no link
Remedy:         plug it in
Class:          none
Withheld:       both a and b select it
Used by host:   eth0 has an address
Unavailable:    it is divided
PCIe link:      2.5 GT/s, x4
SR-IOV:         2 of at most 7 virtual functions
Interfaces:     eth0 (02:00:00:00:00:01), no carrier
Sensors:        51 °C
Functions:      vf-b: number 0, healthy
                vf-a: number 1, class sriov, healthy, pod ml/a
Attributes:     kind == \"network\"
";

    #[test]
    fn a_nic_is_shown_with_its_functions() {
        // `productName` contains terminal escape sequences, which must not reach the output.
        let all: Vec<DeviceStatus> = serde_json::from_value(json!([
            {"name": "nic", "address": "0000:01:00.0", "kind": "network", "productName": "a\x1b[m\u{9b}",
             "problem": {"reason": "no link", "remedy": "plug it in"}, "withheld": "both a and b select it",
             "usedByMachine": "eth0 has an address", "link": {"megatransfers": 2500, "lanes": 4},
             "sriov": {"count": 2, "limit": 7}, "sensors": {"celsius": 51.2}, "unavailable": "it is divided",
             "interfaces": [{"name": "eth0", "mac": "02:00:00:00:00:01", "carrier": false}]},
            {"name": "disk"},
            {"name": "vf-a", "parent": "nic", "function": 1, "deviceClass": "sriov",
             "allocations": [{"owner": "kubelet", "pods": ["ml/a"]}]},
            {"name": "vf-b", "parent": "nic", "function": 0},
        ]))
        .unwrap();
        for name in ["nic", "0000:01:00.0"] {
            let knows_classes = true;
            let text = describe("n1", &with_parts(all.clone(), name), knows_classes);
            assert!(text.starts_with(NIC_DESCRIPTION) && !text.contains(['\x1b', '\u{9b}']), "{text}");
        }
        assert!(with_parts(all, "other").is_empty());
    }

    #[test]
    fn a_spare_device_without_a_class_says_how_to_offer_it() {
        // Each row has the device's fields, whether the classes are known, and whether the hint is expected.
        for (fields, knows_classes, expected) in [
            (json!({"kind": "network"}), true, true),
            (json!({"kind": "network"}), false, false),
            (json!({"kind": "bridge"}), true, false),
            (json!({"deviceClass": "a"}), true, false),
            (json!({"withheld": "both a and b select it"}), true, false),
            (json!({"usedByMachine": "eth0 has an address"}), true, false),
            (json!({"problem": {"reason": "no driver", "remedy": ""}}), true, false),
        ] {
            let text = describe("n1", &[serde_json::from_value(fields).unwrap()], knows_classes);
            assert_eq!(
                text.contains("no device class selects it; add one under machine.devices.classes"),
                expected,
                "{text}"
            );
        }
    }
}
