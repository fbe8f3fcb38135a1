//! The kernel's formats, and trees that are caught in the middle of a change.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use device_api::Kind;

use super::{device, machine, nodes, reason};
use crate::fixture::Gpu;
use crate::{pci, scan, sysfs};

const CARD: &str = "0000:01:00.0";

#[test]
fn kinds_follow_from_class_and_vendor() {
    let cases = [
        (0x03_00_00, 0x1234, 0x1111, Kind::Gpu),
        (0x03_80_00, 0x1af4, 0x1050, Kind::Gpu),
        (0x12_00_00, 0x1002, 0x74a1, Kind::Gpu),
        (0x12_00_00, 0x1da3, 0x1020, Kind::Accelerator),
        (0x0b_40_00, 0x8086, 0x4940, Kind::Accelerator),
        (0x08_80_ff, 0x1ac1, 0x089a, Kind::Accelerator),
        (0x12_00_00, 0x10ee, 0x5004, Kind::Fpga),
        (0x12_00_00, 0x8086, 0x0b30, Kind::Fpga),
        (0x02_00_00, 0x10ee, 0x5084, Kind::Network),
        (0x02_07_00, 0x15b3, 0x1021, Kind::Network),
        (0x01_08_02, 0x144d, 0xa80a, Kind::Nvme),
        (0x0c_04_00, 0x1077, 0x2261, Kind::Storage),
        (0x06_80_00, 0x10de, 0x22a3, Kind::Bridge),
        (0x0c_03_30, 0x1b36, 0x000d, Kind::Other),
    ];
    for (class, vendor, product, kind) in cases {
        assert_eq!(pci::kind(class, vendor, product), kind, "{class:06x} {vendor:04x}:{product:04x}");
    }
}

#[test]
fn speeds_of_links_are_read() {
    let cases =
        [("2.5 GT/s PCIe", Some(2500)), ("32.0 GT/s PCIe", Some(32000)), ("8 GT/s", Some(8000)), ("Unknown", None)];
    for (text, expected) in cases {
        assert_eq!(pci::megatransfers(text), expected, "{text}");
    }
}

#[test]
fn the_nearest_device_owns_a_path() {
    let cases = [
        ("devices/pci0000:00/0000:00:03.0/virtio2/net/eth0", Some("0000:00:03.0")),
        ("devices/pci0000:64/0000:64:00.5/pci10000:00/10000:00:02.0/10000:01:00.0/nvme/nvme0", Some("10000:01:00.0")),
        ("devices/pci0000:00/0000:00:14.0/usb1/1-2/1-2.3/1-2.3:1.0/0003:046D:C31C.0001/hidraw/hidraw0", Some("1-2.3")),
        ("devices/pci0000:00/0000:00:1f.4/i2c-2/2-0050/hwmon/hwmon1", Some("0000:00:1f.4")),
        ("devices/pci0000:00/0000:00:17.0/ata1/host0/target0:0:0/0:0:0:0/block/sda", Some("0000:00:17.0")),
        ("devices/virtual/net/lo", None),
    ];
    for (path, expected) in cases {
        assert_eq!(sysfs::owner(path), expected, "{path}");
    }
}

#[test]
fn an_interface_that_is_named_like_a_device_stays_with_its_card() {
    let (_folder, tree) = machine();
    tree.add_card(CARD, "1-2", &[]).unwrap();
    assert_eq!(device(&tree, CARD).interfaces[0].name, "1-2");
}

#[test]
fn names_come_from_the_right_vendor() {
    let (_folder, tree) = machine();
    let ids = "# Vendors\n\n1000  One\n# Note\n\t0001  First\n\t\t0002 0002  Subsystem\n1001  Two\n\t0002  Second\n\
        C 02  Network controller\n\t00  Ethernet controller\n";
    fs::write(tree.root().join(crate::names::PCI_IDS), ids).unwrap();
    let cases = [
        ("1000:0001", "One", "First"),
        ("1000:0002", "One", ""),
        ("1001:0002", "Two", "Second"),
        ("1002:0001", "", ""),
    ];
    for (id, vendor, product) in cases {
        tree.add_pci(CARD, id, 0, None).unwrap();
        let found = device(&tree, CARD);
        assert_eq!((found.vendor_name.as_str(), found.product_name.as_str()), (vendor, product), "{id}");
    }
}

#[test]
fn a_device_that_does_not_answer_is_ill_unless_it_sleeps() {
    let (_folder, tree) = machine();
    let functions = tree.add_card(CARD, "eth1", &["vf0"]).unwrap();
    tree.set(CARD, "aer_dev_fatal", "TOTAL_ERR_FATAL 3").unwrap();
    assert_eq!(device(&tree, CARD).problem, None);
    tree.set(CARD, "current_link_width", "63").unwrap();
    assert_eq!(reason(device(&tree, CARD)).unwrap(), "it does not answer on the bus");
    assert_eq!(reason(device(&tree, &functions[0])).unwrap(), "it does not answer on the bus");
    tree.set(CARD, "power_state", "D3cold").unwrap();
    assert_eq!(device(&tree, CARD).problem, None);
}

#[test]
fn vfio_without_an_iommu_gives_no_nodes() {
    let (_folder, tree) = machine();
    tree.add_pci(CARD, "8086:10c9", 0x02_00_00, Some("vfio-pci")).unwrap();
    tree.write("[sys/devices/virtual/vfio/noiommu-256]\nuevent = MAJOR=240\n| MINOR=0\n| DEVNAME=vfio/noiommu-256")
        .unwrap();
    assert!(nodes(&device(&tree, CARD)).is_empty());
    assert_eq!(reason(device(&tree, CARD)).unwrap(), "no IOMMU isolates it");
}

#[test]
fn a_partitioned_gpu_does_not_pass_for_a_whole_one() {
    let (_folder, tree) = machine();
    tree.add_gpu(CARD, Gpu::Amd, 0).unwrap();
    for (mode, expected) in [("SPX", None), ("UNKNOWN", None), ("CPX", Some("it is partitioned (CPX)"))] {
        tree.set(CARD, "current_compute_partition", mode).unwrap();
        assert_eq!(reason(device(&tree, CARD)).as_deref(), expected);
    }
}

#[test]
fn half_a_device_is_left_out() {
    let (_folder, tree) = machine();
    tree.add_card(CARD, "eth1", &["vf0", "vf1", "vf2"]).unwrap();
    let devices = tree.root().join("sys/devices/pci0000:01");
    let found = || scan(tree.root()).into_iter().map(|device| (device.address, device.function)).collect::<Vec<_>>();
    for function in ["0000:01:00.1", "0000:01:00.2"] {
        fs::remove_file(devices.join(function).join("uevent")).unwrap();
    }
    assert_eq!(found(), [(CARD.to_owned(), None), ("0000:01:00.3".to_owned(), Some(2))]);
    // The kernel removes all functions of a card together, beginning with the first.
    fs::remove_file(devices.join("0000:01:00.0/virtfn0")).unwrap();
    assert_eq!(found(), [(CARD.to_owned(), None)]);
    assert_eq!(scan(&tree.root().join("nowhere")), []);
}

#[test]
fn devices_that_take_turns_at_an_address_are_never_mixed() {
    let (_folder, tree) = machine();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let turns = (0..30).try_for_each(|_| {
                tree.add_gpu(CARD, Gpu::Amd, 0)?;
                tree.remove(CARD)?;
                tree.add_card(CARD, "eth1", &["vf0"])?;
                tree.remove(CARD)
            });
            is_done.store(true, Ordering::Relaxed);
            turns.unwrap();
        });
        while !is_done.load(Ordering::Relaxed) {
            for found in scan(tree.root()) {
                let is_function = found.parent.is_some();
                let identity = (found.vendor, found.product, found.driver.as_deref(), found.kind, is_function);
                let possible = [
                    (0x1002, 0x740f, Some("amdgpu"), Kind::Gpu, false),
                    (0x8086, 0x10c9, Some("igb"), Kind::Network, false),
                    (0x8086, 0x10ca, Some("igbvf"), Kind::Network, true),
                ];
                assert!(possible.contains(&identity), "{found:?}");
            }
        }
    });
}

#[test]
fn a_wrong_line_of_a_fixture_is_named() {
    let error = machine().1.write("[sys]\nnonsense").unwrap_err();
    assert_eq!(error.to_string(), "line 2, `nonsense`: neither a directory, a file nor a link");
}
