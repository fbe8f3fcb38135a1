//! Decides which disk of a server is installed, and whether its data may go. Pure.

use disk_layout::MIN_DISK_BYTES;
use machine_api::disk_contents::{BLANK, WITHOUT_DATA};
use machine_api::v1::Disk;
use machine_config::DiskSelector;

use super::kinds::{Machine, Reason, reason};
use super::server::Server;
use crate::disks::selects;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Target {
    Install {
        device: String,
        erases: bool,
    },
    /// It lacks only a configuration. Without a device, STATE and DATA are mounted already.
    Installed {
        device: Option<String>,
    },
}

pub(super) fn choose(machine: &Machine, selector: &DiskSelector, server: &Server) -> Result<Target, Reason> {
    let Machine { spec, record, .. } = machine;
    match machine.pending_erase_request() {
        None if server.has_mounted_data => return Ok(Target::Installed { device: None }),
        Some(_) if server.has_mounted_data => {
            return Err(reason("DiskHasData", "spec.erase: the server has mounted a Corten disk, and would keep it"));
        }
        _ => {}
    }
    let order = machine.pending_erase_request().or(record.erasing.as_ref());
    // By another boot, the disk may hold new data.
    let goes_on = spec.erase == record.erasing && record.erasing_on.as_ref() == Some(&server.fingerprint);
    let may_erase = machine.pending_erase_request().is_some() || (order.is_some() && goes_on);
    let mut found: Vec<&Disk> = server.disks.iter().filter(|it| it.size_bytes >= MIN_DISK_BYTES).collect();
    found.retain(|it| it.kind != "cd");
    let field = if let Some(order) = order {
        found.retain(|it| names(order, it));
        format!("spec.erase ({order})")
    } else {
        found.retain(|it| selects(selector, it.size_bytes, [&it.device, &it.kind, &it.serial, &it.model, &it.wwid]));
        for is_better in [is_empty, is_prepared, Disk::is_system_disk] {
            if found.iter().any(|it| is_empty(it) && is_better(it)) {
                found.retain(|it| is_better(it));
            }
        }
        let conditions = selector.to_string();
        format!("install.disk ({})", if conditions.is_empty() { "any" } else { &conditions })
    };
    let list = Vec::from_iter(found.iter().map(|it| format!("{} ({})", name(it), it.contents))).join(", ");
    // A boot that takes no configuration is ended only by another installation.
    let is_written = record.awaits_node && machine.pending_erase_request().is_none() && !server.is_install_only;
    match found[..] {
        [] => Err(reason("NoDisk", format!("{field} matches no disk that is large enough"))),
        [disk] if is_prepared(disk) && (disk.is_system_disk() || is_written) => {
            Ok(Target::Installed { device: Some(disk.device.clone()) })
        }
        [disk] if is_empty(disk) || may_erase => {
            Ok(Target::Install { device: disk.device.clone(), erases: !is_empty(disk) })
        }
        [disk, ..] if is_empty(disk) || may_erase => Err(reason("SeveralDisks", format!("{field} matches {list}"))),
        _ => Err(reason("DiskHasData", format!("only a new spec.erase frees a disk with data: {list}"))),
    }
}

/// Tests for what a reset or an interrupted installation leaves.
fn is_prepared(disk: &Disk) -> bool {
    disk.contents.split(", ").next() == Some(WITHOUT_DATA)
}

fn is_empty(disk: &Disk) -> bool {
    disk.contents == BLANK || is_prepared(disk)
}

/// Paths change from boot to boot, so they come last.
fn name(disk: &Disk) -> &str {
    [&disk.serial, &disk.wwid].into_iter().find(|name| !name.is_empty()).unwrap_or(&disk.device)
}

fn names(order: &str, disk: &Disk) -> bool {
    let numbered = order.rsplit_once('#').filter(|(_, number)| number.parse::<u64>().is_ok());
    let wanted = numbered.map_or(order, |(wanted, _)| wanted);
    !wanted.is_empty() && (wanted == name(disk) || wanted == disk.wwid)
}
