//! NVMe controllers, the disks behind any controller, and the machine's own use of them.

use std::io;
use std::path::Path;

use device_api::Node;

use crate::inventory::Inventory;
use crate::sysfs::{self, DeviceLink, Folder, variable};
use crate::{nodes, problems};

/// The sysfs directory that holds NVMe namespaces under native multipath, outside the tree of any PCI device.
pub(crate) const SUBSYSTEMS: &str = "devices/virtual/nvme-subsystem/";
/// The unit of a disk's `size`, whatever its sectors are.
const SECTOR_BYTES: u64 = 512;

pub(crate) fn add(root: &Path, sys: &Folder, inventory: &mut Inventory) -> io::Result<()> {
    for member in sys.members("class/nvme")? {
        let (Some(device), Some(folder)) = (inventory.owner(&member.path), sys.folder(&member.path)) else { continue };
        device.serial = folder.printable("serial");
        device.firmware = folder.printable("firmware_rev");
        device.product_name = folder.printable("model").unwrap_or_default();
        if folder.text("state").as_deref() == Some("dead") {
            device.problem = Some(problems::dead_controller());
        }
    }
    let members = sys.members("class/block")?;
    if members.is_empty() {
        return Ok(());
    }
    let mounts = mounts(root)?;
    let swaps = sysfs::optional_table(root, "proc/swaps")?;
    for member in &members {
        let controllers = controllers(sys, member)?;
        if controllers.is_empty() {
            continue;
        }
        // A single path to an NVMe disk has no node.
        let Some(uevent) = sys.text(&format!("{}/uevent", member.path)) else { continue };
        let Some(node) = nodes::parse(&uevent, true) else { continue };
        let is_disk = variable(&uevent, "DEVTYPE") == Some("disk");
        let sectors: Option<u64> = is_disk.then(|| sys.number(&format!("{}/size", member.path))).flatten();
        let holders = sys.list(&format!("{}/holders", member.path))?;
        let clause = use_of(&node, variable(&uevent, "PARTNAME"), &holders, &mounts, &swaps);
        for controller in &controllers {
            if let Some(clause) = &clause {
                inventory.mark_used(controller, &format!("{} {clause}", member.name));
            }
            let is_attached = controllers.len() == 1 || has_path(sys, controller, &member.name);
            let Some(device) = inventory.owner(controller).filter(|_| is_attached) else { continue };
            device.nodes.push(node.clone());
            if let Some(sectors) = sectors {
                device.bytes = Some(device.bytes.unwrap_or(0).saturating_add(sectors.saturating_mul(SECTOR_BYTES)));
            }
        }
    }
    Ok(())
}

/// Reads the mounts of PID 1 if they are visible, since the caller may have a mount namespace of its own.
pub(crate) fn mounts(root: &Path) -> io::Result<String> {
    sysfs::table(root, "proc/1/mountinfo").or_else(|_| sysfs::table(root, "proc/self/mountinfo"))
}

/// Returns the paths in sysfs that lead to the hardware of a disk or partition.
fn controllers(sys: &Folder, disk: &DeviceLink) -> io::Result<Vec<String>> {
    let Some((subsystem, _)) = disk.path.strip_prefix(SUBSYSTEMS).and_then(|rest| rest.split_once('/')) else {
        return Ok(sysfs::owner(&disk.path).map(|_| disk.path.clone()).into_iter().collect());
    };
    // These links lead up to `devices` only.
    let links = sys.members(&format!("{SUBSYSTEMS}{subsystem}"))?;
    Ok(links.iter().filter(|link| link.name.starts_with("nvme")).map(|link| format!("devices/{}", link.path)).collect())
}

/// Returns whether a controller reaches a disk of its subsystem: `nvme3` has `nvme1c3n2` for `nvme1n2` and `nvme1n2p1`.
fn has_path(sys: &Folder, controller: &str, disk: &str) -> bool {
    let number = sysfs::basename(controller).trim_start_matches("nvme");
    let Some((subsystem, rest)) = disk.rsplit_once('n') else { return false };
    let namespace = rest.split('p').next().unwrap_or(rest);
    sys.folder(&format!("{controller}/{subsystem}c{number}n{namespace}")).is_some()
}

/// Describes the machine's use of a disk or partition, if any. `name` is the partition's label.
fn use_of(node: &Node, name: Option<&str>, holders: &[String], mounts: &str, swaps: &str) -> Option<String> {
    if mounts.lines().any(|mount| is_mount_of(node, mount)) {
        return Some("is mounted".to_owned());
    }
    if swaps.lines().any(|line| line.split_whitespace().next() == Some(&node.path)) {
        return Some("is swap space".to_owned());
    }
    if let Some(holder) = holders.iter().min() {
        return Some(format!("is held by {holder}"));
    }
    // Also while it is locked or not mounted yet. Sysfs has the names of partitions, but not their types.
    match name? {
        name @ ("STATE" | "DATA") => Some(format!("is the partition {name}")),
        name => name.starts_with("u-").then(|| "is a user volume".to_owned()),
    }
}

fn is_mount_of(node: &Node, mount: &str) -> bool {
    let Some((place, file_system)) = mount.split_once(" - ") else { return false };
    let mut place = place.split(' ').skip(2);
    let mut file_system = file_system.split(' ');
    let numbers = place.next();
    let inner_path = place.next();
    let kind = file_system.next();
    let source = file_system.next();
    let numbers = numbers.and_then(|numbers| numbers.split_once(':'));
    numbers.is_some_and(|(major, minor)| major.parse() == Ok(node.major) && minor.parse() == Ok(node.minor))
        // Some file systems, such as btrfs, have numbers of their own.
        || source == Some(&node.path)
        // The kubelet mounts the node itself for a volume in block mode.
        || (kind == Some("devtmpfs") && inner_path == node.path.strip_prefix("/dev"))
}
