//! The labels of node-feature-discovery in its default configuration. docs/hardware/node-labels.md lists them.

mod cpu;

use std::collections::BTreeMap;
use std::path::Path;

use device_api::{Bus, Device, Kind};

use crate::sysfs::{self, Folder, variable};
use crate::{disks, nodes, usb};

const PREFIX: &str = "feature.node.kubernetes.io/";
const VALUE_LENGTH_MAX: usize = 63;

/// Beginnings of the classes that get a label: displays, co-processors and accelerators.
const PCI_CLASSES: [&str; 3] = ["03", "0b40", "12"];
/// Video, miscellaneous, application specific and vendor specific.
const USB_CLASSES: [u32; 4] = [0x0e, 0xef, 0xfe, 0xff];
const MELLANOX: u16 = 0x15b3;

/// Labels by their names without the prefix.
#[derive(Default)]
struct Labels(BTreeMap<String, String>);

impl Labels {
    /// Sets a label to the nearest valid value, or leaves it out if nothing remains.
    fn set(&mut self, name: &str, value: &str) {
        let valid = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
        let value: String = value.chars().map(valid).take(VALUE_LENGTH_MAX).collect();
        let value = value.trim_matches(['-', '_', '.']);
        if !value.is_empty() {
            self.0.insert(name.to_owned(), value.to_owned());
        }
    }

    /// Sets a label that is either `true` or missing.
    fn flag(&mut self, name: &str, is_true: bool) {
        if is_true {
            self.set(name, "true");
        }
    }

    /// Sets a label for each of the numbers that a version begins with.
    fn set_parts(&mut self, name: &str, parts: &[&str], version: &str) {
        let numbers = version.split(|c: char| !c.is_ascii_digit() && c != '.').next().unwrap_or_default();
        for (part, number) in parts.iter().zip(numbers.split('.')) {
            self.set(&format!("{name}.{part}"), number);
        }
    }
}

/// Returns the labels that node-feature-discovery would give the Node, under `feature.node.kubernetes.io/`.
pub fn labels(root: &Path, devices: &[Device]) -> BTreeMap<String, String> {
    let mut labels = Labels::default();
    let read = |path| sysfs::table(root, path).unwrap_or_default();
    add_system_labels(&mut labels, read("proc/sys/kernel/osrelease").trim(), &read("etc/os-release"));
    labels.flag("memory-swap", read("proc/swaps").lines().count() > 1);
    cpu::add(&mut labels, &sysfs::first_processor(root));
    for device in devices.iter().filter(|device| device.bus == Bus::Pci) {
        add_pci_labels(&mut labels, device);
    }
    if let Ok(sys) = Folder::open(&root.join("sys")) {
        add_machine_labels(&mut labels, &sys);
        for device in devices.iter().filter(|device| device.bus == Bus::Usb) {
            for class in usb::classes(&sys, &device.address).into_iter().filter(|class| USB_CLASSES.contains(class)) {
                labels.flag(&format!("usb-{class:02x}_{:04x}_{:04x}.present", device.vendor, device.product), true);
            }
        }
    }
    labels.0.into_iter().map(|(name, value)| (format!("{PREFIX}{name}"), value)).collect()
}

fn add_system_labels(labels: &mut Labels, kernel: &str, os_release: &str) {
    labels.set("kernel-version.full", kernel);
    labels.set_parts("kernel-version", &["major", "minor", "revision"], kernel);
    let field = |key| variable(os_release, key).unwrap_or_default().trim_matches(['"', '\'']);
    labels.set("system-os_release.ID", field("ID"));
    labels.set("system-os_release.VERSION_ID", field("VERSION_ID"));
    labels.set_parts("system-os_release.VERSION_ID", &["major", "minor"], field("VERSION_ID"));
}

fn add_pci_labels(labels: &mut Labels, device: &Device) {
    let class = format!("{:04x}", device.class >> 8);
    if PCI_CLASSES.iter().any(|wanted| class.starts_with(wanted)) {
        labels.flag(&format!("pci-{class}_{:04x}.present", device.vendor), true);
        labels.flag(&format!("pci-{class}_{:04x}.sriov.capable", device.vendor), device.sriov.is_some());
    }
    if let Some(sriov) = device.sriov.filter(|_| device.kind == Kind::Network) {
        labels.flag("network-sriov.capable", true);
        labels.flag("network-sriov.configured", sriov.count > 0);
    }
    labels.flag("rdma.capable", device.vendor == MELLANOX);
    labels.flag("rdma.available", nodes::has(device, "/dev/infiniband/rdma_cm"));
}

fn add_machine_labels(labels: &mut Labels, sys: &Folder) {
    let numa_nodes = sys.text("devices/system/node/online").unwrap_or_default();
    labels.flag("memory-numa", numa_nodes.contains([',', '-']));
    if let Some(is_active) = sys.number::<u8>("devices/system/cpu/smt/active") {
        labels.set("cpu-hardware_multithreading", if is_active == 1 { "true" } else { "false" });
    }
    // Loop devices do not count: the root file system is on one, so every machine would have the label.
    let is_hardware = |path: &str| !path.starts_with("devices/virtual/") || path.starts_with(disks::SUBSYSTEMS);
    let is_solid = |path: &str| is_hardware(path) && sys.number(&format!("{path}/queue/rotational")) == Some(0_u8);
    let disks = sys.members("class/block").unwrap_or_default();
    labels.flag("storage-nonrotationaldisk", disks.iter().any(|disk| is_solid(&disk.path)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_made_valid() {
        let long = format!("{}-x", "a".repeat(62));
        let cases = [
            ("6.12.48+deb13-amd64", Some("6.12.48_deb13-amd64")),
            ("6.18.0-rc1+", Some("6.18.0-rc1")),
            ("grüße welt", Some("gr__e_welt")),
            (&long, Some(&long[..62])),
            ("+", None),
            ("", None),
        ];
        for (value, expected) in cases {
            let mut labels = Labels::default();
            labels.set("name", value);
            assert_eq!(labels.0.get("name").map(String::as_str), expected, "{value}");
        }
    }

    #[test]
    fn versions_are_split_into_their_numbers() {
        let cases: [(&str, &[&str]); 4] =
            [("6.12.48+deb13-amd64", &["6", "12", "48"]), ("6.1-rc2.3", &["6", "1"]), ("13", &["13"]), ("sid", &[])];
        for (version, expected) in cases {
            let mut labels = Labels::default();
            labels.set_parts("version", &["major", "minor", "revision"], version);
            assert_eq!(Vec::from_iter(labels.0.values()), expected, "{version}");
        }
    }
}
