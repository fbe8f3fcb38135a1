//! The character devices through which a program uses a device.

use std::collections::HashMap;

use device_api::{Bus, Device, Kind, Node};

use crate::inventory::Inventory;
use crate::sysfs::{self, Folder, basename, variable};

/// The nodes that a pod gets, by the kernel's name without its number. Left out are those that reach beyond the
/// device or manage it, such as a GPU's I²C buses, InfiniBand's `umad` and an FPGA's `dfl-fme`.
const PCI_NODES: [&str; 7] = ["card", "renderD", "accel", "apex_", "uverbs", "nvme", "dfl-port."];
const USB_NODES: [&str; 5] = ["ttyUSB", "ttyACM", "hidraw", "video", "media"];

// Nodes that belong to no single device, by their places in sysfs.
const KFD: &str = "devices/virtual/kfd/kfd";
const RDMA_CM: &str = "devices/virtual/misc/rdma_cm";
const VFIO: &str = "devices/virtual/misc/vfio";
const VFIO_GROUPS: &str = "devices/virtual/vfio/";

pub(crate) fn add(sys: &Folder, inventory: &mut Inventory) {
    for member in sys.members("dev/char").unwrap_or_default() {
        if let Some(device) = inventory.owner(&member.path).filter(|_| is_for_pods(&member.path)) {
            device.nodes.extend(read(sys, &member.path));
        }
    }
    let shared: HashMap<&str, Node> =
        [KFD, RDMA_CM, VFIO].into_iter().filter_map(|path| Some((path, read(sys, path)?))).collect();
    for device in &mut inventory.devices {
        if device.kind == Kind::Other && has(device, "/dev/accel/") {
            device.kind = Kind::Accelerator;
        }
        if let Some(group) = device.iommu_group.filter(|_| is_bound_for_vfio(device)) {
            device.nodes.extend(read(sys, &format!("{VFIO_GROUPS}{group}")));
        }
        let is_amd_gpu = device.driver.as_deref() == Some("amdgpu") && has(device, "/dev/dri/");
        let needs = [(KFD, is_amd_gpu), (RDMA_CM, has(device, "/dev/infiniband/")), (VFIO, has(device, "/dev/vfio/"))];
        let needed = needs.into_iter().filter_map(|(path, is_needed)| shared.get(path).filter(|_| is_needed));
        device.nodes.extend(needed.cloned());
    }
}

/// Returns whether the character device at a path of sysfs is one that pods get with its device.
pub(crate) fn is_for_pods(path: &str) -> bool {
    let Some(owner) = sysfs::owner(path) else { return false };
    let name = basename(path);
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    if sysfs::is_usb_address(owner) { name == owner || USB_NODES.contains(&stem) } else { PCI_NODES.contains(&stem) }
}

/// Returns whether the character device at a path of sysfs is one that several devices need.
pub(crate) fn is_shared(path: &str) -> bool {
    [KFD, RDMA_CM, VFIO].contains(&path) || path.starts_with(VFIO_GROUPS)
}

/// Recognizes `vfio-pci` and its variants, such as `mlx5_vfio_pci`.
pub(crate) fn is_bound_for_vfio(device: &Device) -> bool {
    let is_vfio = |driver: &str| driver.ends_with("vfio-pci") || driver.ends_with("vfio_pci");
    device.bus == Bus::Pci && device.driver.as_deref().is_some_and(is_vfio)
}

pub(crate) fn has(device: &Device, prefix: &str) -> bool {
    device.nodes.iter().any(|node| node.path.starts_with(prefix))
}

fn read(sys: &Folder, path: &str) -> Option<Node> {
    parse(&sys.text(&format!("{path}/uevent"))?, false)
}

pub(crate) fn parse(uevent: &str, is_block: bool) -> Option<Node> {
    Some(Node {
        path: format!("/dev/{}", variable(uevent, "DEVNAME")?),
        major: variable(uevent, "MAJOR")?.parse().ok()?,
        minor: variable(uevent, "MINOR")?.parse().ok()?,
        is_block,
    })
}
