//! Chooses the disk on which a server is installed, and decides whether the data on that disk may be erased. This
//! module performs no I/O.
//!
//! A disk that holds data is only ever chosen by an *erase request*, which is a value of `spec.erase` that names the
//! disk.

use disk_layout::MIN_DISK_BYTES;
use machine_api::disk_contents::{BLANK, WITHOUT_DATA};
use machine_api::v1::Disk;
use machine_config::DiskSelector;

use super::kinds::{MachineView, Reason, reason};
use super::server::Server;
use crate::disks::selects;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Target {
    /// The image must be written to this disk. `erases` is true if that destroys data.
    Install { device: String, erases: bool },
    /// The server is installed, and only lacks its configuration. `device` is `None` if the server has already mounted
    /// its STATE and DATA partitions.
    Installed { device: Option<String> },
}

/// Returns the disk to install on, or [`Target::Installed`] if the server is already installed. An erase request takes
/// precedence over `selector`.
pub(super) fn choose(machine: &MachineView, selector: &DiskSelector, server: &Server) -> Result<Target, Reason> {
    let MachineView { spec, status, .. } = machine;
    let pending_request = machine.pending_erase_request();
    if server.has_mounted_data {
        if pending_request.is_some() {
            return Err(reason("DiskHasData", "spec.erase: the server has mounted a Corten disk, and would keep it"));
        }
        return Ok(Target::Installed { device: None });
    }
    // An erasure that was interrupted may only continue in the same boot. After a reboot, the disk may hold new data.
    let continues_erasure = status.erasing.is_some()
        && spec.erase == status.erasing
        && status.erasing_on.as_ref() == Some(&server.fingerprint);
    let may_erase = pending_request.is_some() || continues_erasure;
    let mut disks: Vec<&Disk> =
        server.disks.iter().filter(|disk| disk.size_bytes >= MIN_DISK_BYTES && disk.kind != "cd").collect();
    // `field` names the setting that has selected the disks, for error messages.
    let field = if let Some(request) = pending_request.or(status.erasing.as_ref()) {
        disks.retain(|disk| is_named_by(request, disk));
        format!("spec.erase ({request})")
    } else {
        disks.retain(|disk| {
            selects(selector, disk.size_bytes, [&disk.device, &disk.kind, &disk.serial, &disk.model, &disk.wwid])
        });
        keep_preferred(&mut disks);
        let conditions = selector.to_string();
        format!("install.disk ({})", if conditions.is_empty() { "any" } else { &conditions })
    };
    let descriptions: Vec<String> =
        disks.iter().map(|disk| format!("{} ({})", identifier(disk), disk.contents)).collect();
    let list = descriptions.join(", ");
    // `awaits_node` means that this server was installed before, so its disk need not be written again. The exception
    // is a server in install-only mode, which accepts no configuration until it reboots. Installing it again causes
    // that reboot.
    let was_installed_earlier = status.awaits_node && pending_request.is_none() && !server.is_install_only;
    match disks[..] {
        [] => Err(reason("NoDisk", format!("{field} matches no disk that is large enough"))),
        // Corten is on the disk, and the server has either booted from it or was installed on it earlier.
        [disk] if has_only_system(disk) && (disk.is_system_disk() || was_installed_earlier) => {
            Ok(Target::Installed { device: Some(disk.device.clone()) })
        }
        [disk] if has_no_data(disk) || may_erase => {
            Ok(Target::Install { device: disk.device.clone(), erases: !has_no_data(disk) })
        }
        // The first disk could be used, but the choice is ambiguous.
        [disk, ..] if has_no_data(disk) || may_erase => Err(reason("SeveralDisks", format!("{field} matches {list}"))),
        _ => Err(reason(
            "DiskHasData",
            format!("a disk with data is erased only if a new value of spec.erase names it: {list}"),
        )),
    }
}

/// Narrows down the disks that match the selector. Three preferences apply in order: the disk has no data, it already
/// has Corten installed, and the server has booted from it. A preference applies only if it is met by at least one disk
/// that has no data.
fn keep_preferred(disks: &mut Vec<&Disk>) {
    for is_preferred in [has_no_data, has_only_system, Disk::is_system_disk] {
        if disks.iter().any(|disk| has_no_data(disk) && is_preferred(disk)) {
            disks.retain(|disk| is_preferred(disk));
        }
    }
}

/// Returns true for a disk that has Corten installed but no data, as after a reset or an interrupted provisioning.
fn has_only_system(disk: &Disk) -> bool {
    // `contents` is a comma-separated list whose first item describes the data.
    disk.contents.split(", ").next() == Some(WITHOUT_DATA)
}

fn has_no_data(disk: &Disk) -> bool {
    disk.contents == BLANK || has_only_system(disk)
}

/// Returns the disk's serial number or else its WWID. The device path is the last resort, since it can change at boot.
fn identifier(disk: &Disk) -> &str {
    [&disk.serial, &disk.wwid].into_iter().find(|name| !name.is_empty()).unwrap_or(&disk.device)
}

/// Tests whether an erase request names this disk. A suffix such as `#2` is ignored. It lets the administrator erase
/// the same disk again, since each value of `spec.erase` can be used only once.
fn is_named_by(request: &str, disk: &Disk) -> bool {
    let name = match request.rsplit_once('#') {
        Some((name, number)) if number.parse::<u64>().is_ok() => name,
        _ => request,
    };
    !name.is_empty() && (name == identifier(disk) || name == disk.wwid)
}
