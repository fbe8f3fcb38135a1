//! The devices that the machine needs itself, and that pods must therefore never get.

use std::fs;

use disk_layout::{Guid, MIN_DISK_BYTES, Table};

use super::{device, machine};
use crate::fixture::Tree;

const BRIDGE: &str = "0000:00:01.0";
const DEVICE: &str = "0000:01:00.0";
const FUNCTION: &str = "0000:01:00.1";
const PLACE: &str = "0000:00:01.0/0000:01:00.0";
const DISK: &str = "sys/devices/virtual/nvme-subsystem/nvme-subsys0/nvme0n1";

fn use_of(tree: &Tree, address: &str) -> String {
    device(tree, address).used_by_machine.unwrap_or_default()
}

/// Returns the use of a controller whose disk has a partition of this name, after a change to the tree.
fn use_of_disk(name: &str, change: &str) -> String {
    let (_folder, tree) = machine();
    tree.add_pci(BRIDGE, "1b36:000c", 0x06_04_00, Some("pcieport")).unwrap();
    tree.add_nvme(PLACE, 0).unwrap();
    let uevent = format!("MAJOR=259\n| MINOR=1\n| DEVNAME=nvme0n1p1\n| DEVTYPE=partition\n| PARTNAME={name}");
    tree.write(&format!("[{DISK}/nvme0n1p1]\nuevent = {uevent}\n<- sys/class/block/\n{change}")).unwrap();
    assert_eq!(use_of(&tree, BRIDGE), use_of(&tree, DEVICE));
    use_of(&tree, DEVICE)
}

#[test]
fn a_controller_is_used_if_any_part_of_a_disk_is() {
    let mount = |line: &str| format!("[proc/1]\nmountinfo = 30 1 {line}");
    let cases = [
        (String::new(), ""),
        (mount("259:1 / /var rw shared:1 - ext4 /dev/root rw"), "nvme0n1p1 is mounted"),
        (mount("259:0 / /mnt rw - xfs /dev/nvme0n1 rw"), "nvme0n1 is mounted"),
        (mount("0:41 / /mnt rw - btrfs /dev/nvme0n1p1 rw"), "nvme0n1p1 is mounted"),
        (mount("0:5 /nvme0n1 /var/lib/kubelet/plugins/volume rw - devtmpfs devtmpfs rw"), "nvme0n1 is mounted"),
        (mount("0:5 / /dev rw - devtmpfs devtmpfs rw"), ""),
        (mount("259:10 / /mnt rw - ext4 /dev/nvme0n10 rw"), ""),
        ("[proc]\nswaps = Filename Type\n| /dev/nvme0n1p1  partition".to_owned(), "nvme0n1p1 is swap space"),
        ("holders/dm-0 -> /sys/devices/virtual/block/dm-0".to_owned(), "nvme0n1p1 is held by dm-0"),
    ];
    for (change, expected) in cases {
        assert_eq!(use_of_disk("scratch", &change), expected, "{change}");
    }
}

#[test]
fn partitions_of_the_machine_count_before_they_are_mounted() {
    let system = Table::new(512, MIN_DISK_BYTES, || Guid(1));
    let volume = Table::for_volume("logs", 512, MIN_DISK_BYTES, || Guid(1));
    let uses: Vec<String> =
        system.partitions.iter().chain(&volume.partitions).map(|p| use_of_disk(&p.name, "")).collect();
    let [state, data] = ["STATE", "DATA"].map(|name| format!("nvme0n1p1 is the partition {name}"));
    assert_eq!(uses, ["", &state, &data, "nvme0n1p1 is a user volume"]);
}

#[test]
fn a_card_is_used_if_it_or_a_function_carries_the_machines_traffic() {
    let zeros = "0".repeat(28);
    let route6 = |start: &str| format!("[proc/net]\nipv6_route = {start}{zeros} 40 0 00 0 100 1 0 1     eth1");
    let address6 = |start: &str| format!("[proc/net]\nif_inet6 = {start}{zeros} 02 40 00 80     eth1");
    let route = |name: &str| format!("[proc/net]\nroute = Iface\tDestination\n| {name}\t0002000A");
    let upper = |name: &str| format!("[sys/devices/virtual/net/bond0]\nlower_{name} -> x\n<- sys/class/net/");
    let cases = [
        (route("eth1"), "eth1 has a route", ""),
        (route("eth10"), "", ""),
        (route("vf0"), "vf0 has a route", "vf0 has a route"),
        (route6("0000"), "eth1 has a route", ""),
        (route6("fe80"), "", ""),
        (route6("ff00"), "", ""),
        (address6("fd00"), "eth1 has an address", ""),
        (address6("fe80"), "", ""),
        (upper("eth1"), "eth1 is beneath bond0", ""),
        (upper("vf0"), "vf0 is beneath bond0", "vf0 is beneath bond0"),
        ("[sys/class/net/eth1]\nupper_eth1.7 -> x".to_owned(), "eth1 is beneath eth1.7", ""),
    ];
    for (change, card, function) in cases {
        let (_folder, tree) = machine();
        tree.add_card(PLACE, "eth1", &["vf0"]).unwrap();
        tree.write(&change).unwrap();
        assert_eq!([use_of(&tree, DEVICE), use_of(&tree, FUNCTION)], [card, function], "{change}");
    }
}

#[test]
fn a_use_that_cannot_be_read_is_assumed() {
    let (_folder, tree) = machine();
    tree.add_card(DEVICE, "eth1", &[]).unwrap();
    tree.add_nvme("0000:02:00.0", 0).unwrap();
    fs::remove_dir_all(tree.root().join("proc")).unwrap();
    assert!(use_of(&tree, DEVICE).starts_with("its use is unknown: /proc/net/route: "));
    assert!(use_of(&tree, "0000:02:00.0").starts_with("its use is unknown: /proc/self/mountinfo: "));
}
