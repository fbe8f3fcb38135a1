//! Devices that come, change and go in a synthetic tree.

use device_api::{Kind, PcieLink, Sensors, Sriov};

use super::{device, machine, nodes, reason};
use crate::fixture::Gpu;
use crate::{scan, sensors};

const CARD: &str = "0000:01:00.0";
const FUNCTION: &str = "0000:01:00.2";

#[test]
fn a_gpu_comes_loses_its_driver_and_goes() {
    let (_folder, tree) = machine();
    tree.add_gpu("0000:00:01.0/0000:01:00.0", Gpu::Amd, 1).unwrap();
    let gpu = device(&tree, CARD);
    assert_eq!((gpu.name.as_str(), gpu.kind, gpu.bytes), ("pci-0000-01-00-0", Kind::Gpu, Some(64 << 30)));
    assert_eq!(gpu.product_name, "Aldebaran/MI200 [Instinct MI210]");
    assert_eq!(gpu.bridges, ["pci0000:00", "0000:00:01.0"]);
    assert_eq!(gpu.link, Some(PcieLink { megatransfers: 16000, lanes: 16 }));
    assert_eq!(nodes(&gpu), ["/dev/dri/card1", "/dev/dri/renderD129", "/dev/kfd"]);
    let expected =
        Sensors { celsius: Some(41.0), watts: Some(90.0), utilization: Some(0.25), used_bytes: Some(1 << 30) };
    assert_eq!(sensors(tree.root(), &gpu), expected);
    assert_eq!(gpu.problem, None);

    tree.unbind(CARD).unwrap();
    assert_eq!(device(&tree, CARD).nodes, []);
    assert_eq!(reason(device(&tree, CARD)).unwrap(), "no driver is bound");

    tree.remove(CARD).unwrap();
    assert_eq!(scan(tree.root()), []);
    assert_eq!(sensors(tree.root(), &gpu), Sensors::default());
}

#[test]
fn functions_follow_their_card() {
    let (_folder, tree) = machine();
    assert_eq!(tree.add_card(CARD, "eth1", &["vf0", "vf1"]).unwrap(), ["0000:01:00.1", FUNCTION]);
    tree.set(CARD, "numa_node", "1").unwrap();
    assert_eq!(device(&tree, CARD).sriov, Some(Sriov { count: 2, limit: 7 }));
    let function = device(&tree, FUNCTION);
    assert_eq!(function.parent.as_deref(), Some("pci-0000-01-00-0"));
    assert_eq!((function.function, function.numa_node, function.problem), (Some(1), Some(1), None));
    assert_eq!((function.interfaces[0].name.as_str(), function.interfaces[0].carrier), ("vf1", None));

    tree.set_carrier("vf1", Some(true)).unwrap();
    assert_eq!(device(&tree, FUNCTION).interfaces[0].speed, Some(1000));

    tree.remove_interface("vf1").unwrap();
    tree.set_carrier("eth1", Some(false)).unwrap();
    assert_eq!(device(&tree, FUNCTION).interfaces, []);
    assert_eq!(reason(device(&tree, CARD)).unwrap(), "eth1 has no carrier");
    assert_eq!(reason(device(&tree, FUNCTION)).unwrap(), "its physical function 0000:01:00.0 has no carrier");

    tree.set_carrier("eth1", None).unwrap();
    tree.add_interface(FUNCTION, "dev16").unwrap();
    assert_eq!(device(&tree, FUNCTION).interfaces[0].name, "dev16");
    assert_eq!(device(&tree, FUNCTION).problem, None);

    tree.bind_vfio(FUNCTION).unwrap();
    assert_eq!(nodes(&device(&tree, FUNCTION)), ["/dev/vfio/258", "/dev/vfio/vfio"]);
    assert_eq!(device(&tree, FUNCTION).problem, None);

    tree.unbind(CARD).unwrap();
    assert_eq!(scan(tree.root()).len(), 1);
}

#[test]
fn a_disk_is_found_through_its_subsystem() {
    let (_folder, tree) = machine();
    tree.add_nvme(CARD, 2).unwrap();
    let disk = device(&tree, CARD);
    assert_eq!(nodes(&disk), ["/dev/nvme2", "/dev/nvme2n1"]);
    assert_eq!((disk.kind, disk.bytes, disk.used_by_machine), (Kind::Nvme, Some(1 << 40), None));
    tree.set(CARD, "nvme/nvme2/state", "dead").unwrap();
    assert_eq!(reason(device(&tree, CARD)).unwrap(), "the controller is dead");
    tree.remove(CARD).unwrap();
    assert!(!tree.root().join("sys/class/block/nvme2n1").is_symlink());
}
