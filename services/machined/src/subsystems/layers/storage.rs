//! Prepares the machine for the layer `storage`, an optional image with the programs for iSCSI, NVMe over Fabrics and
//! LVM.
//!
//! This module copies the layer's settings to /etc, derives the machine's initiator names, loads kernel modules,
//! activates LVM volume groups, and starts iscsid.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use daemon::Outcome;
use daemon::fs::with_path;
use disk_layout::Guid;
use init_api::Request;
use linux::mount::{self, MsFlags};
use machine_config::Module;
use node_services::{SERVICES, Switch};
use sha2::{Digest as _, Sha256};

use crate::host::blocking::DATA_DISK;
use crate::host::files::{self, Entry};
use crate::machine::{Machine, Paths};
use crate::subsystems::kernel;

pub(super) const NAME: &str = "storage";

/// Modules that are not loaded on demand. Without them an iSCSI login would succeed but yield no disk, and
/// `/dev/nvme-fabrics` would be missing. Longhorn checks for `dm_crypt`.
const MODULES: [&str; 4] = ["iscsi_tcp", "sd_mod", "nvme_fabrics", "dm_crypt"];
/// The directory of open-iscsi's records. It is a tmpfs, because the records hold passwords, and because records that
/// outlived an upgrade could be rejected by the new version of open-iscsi.
const ISCSI_RECORDS: &str = "/var/lib/iscsi";
/// Makes LVM ignore loop, RBD and NBD devices, since volume groups on those belong to pods.
const LVM_FILTER: &str = r#"devices/global_filter=["r|^/dev/loop|","r|^/dev/[rn]bd|"]"#;
const LVM_TIMEOUT: Duration = Duration::from_secs(120);

/// Prepares the machine once per boot. `root` is the layer's mount point. A failed call can be repeated.
pub(super) async fn prepare(machine: &Machine, root: &Path) -> Outcome {
    let Some(iscsid) = SERVICES.iter().find(|spec| spec.switch == Some(Switch::StorageLayer)) else { return Ok(()) };
    // iscsid counts as switched on once its argument file exists. That file is written after all other preparations,
    // so if iscsid is switched on, an earlier call has already prepared the machine.
    if !machine.is_switched_off(iscsid) {
        return Ok(());
    }
    let id = machine.paths.at("/etc/machine-id");
    let id = fs::read_to_string(&id).map_err(with_path(&id))?;
    let root = root.to_owned();
    let mut etc_files = DATA_DISK.run(move || read_settings(&root, "/etc")).await?;
    etc_files.extend(initiator_names(id.trim()));
    files::write_all(&machine.paths, &etc_files)?;
    for name in MODULES {
        kernel::load(machine, &Module { name: name.to_owned(), parameters: Vec::new() }).await?;
    }
    DATA_DISK.run_with(&machine.paths, mount_iscsi_records).await?;
    // A volume group with a dead disk must not keep iSCSI from starting.
    if let Err(error) = activate_volume_groups(machine).await {
        machine.console_warn(&format!("layer {NAME}: activating volume groups: {error}"));
    }
    files::write_all(&machine.paths, &[Entry::secret(iscsid.args_file(), "--foreground\n")])?;
    machine.init.call(Request::ServiceStart(iscsid.name.to_owned())).await?;
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn mount_iscsi_records(paths: &Paths) -> linux::Result<()> {
    let records = paths.at(ISCSI_RECORDS);
    if !mount::is_mount_point(&records)? {
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount::mount_dir("tmpfs", &records, "tmpfs", flags, Some("mode=0700,size=64m"))?;
    }
    Ok(())
}

/// Reads the layer's files below `directory`, recursively. They are copied instead of linked, since a link would
/// dangle in a pod that mounts the directory. This does blocking I/O.
fn read_settings(root: &Path, directory: &str) -> std::io::Result<Vec<Entry>> {
    let source = root.join(directory.trim_start_matches('/'));
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(&source).map_err(with_path(&source))? {
        let entry = entry?;
        found.insert(format!("{directory}/{}", entry.file_name().display()), entry.path());
    }
    let mut entries = Vec::new();
    for (path, file) in found {
        if file.is_dir() {
            entries.extend(read_settings(root, &path)?);
        } else {
            entries.push(Entry::public(path, fs::read_to_string(&file).map_err(with_path(&file))?));
        }
    }
    Ok(entries)
}

/// Derives the iSCSI and NVMe names by which targets know the machine. The names use a hash of the machine ID, since
/// machine-id(5) asks not to reveal the ID itself.
fn initiator_names(machine_id: &str) -> [Entry; 3] {
    let digest = Sha256::digest(format!("storage initiator {machine_id}"));
    // The first 16 bytes of the digest form the UUID.
    let id = Guid::from_random(digest.iter().take(16).fold(0, |bits, byte| bits << 8 | u128::from(*byte)));
    [
        Entry::public("/etc/iscsi/initiatorname.iscsi", format!("InitiatorName=iqn.2026-01.dev.corten:{id}\n")),
        Entry::public("/etc/nvme/hostnqn", format!("nqn.2014-08.org.nvmexpress:uuid:{id}\n")),
        Entry::public("/etc/nvme/hostid", format!("{id}\n")),
    ]
}

async fn activate_volume_groups(machine: &Machine) -> Outcome {
    let mut command = Command::new(machine.paths.at("/usr/sbin/lvm"));
    command.args(["vgchange", "--activate", "ay", "--config", LVM_FILTER]);
    let output = daemon::child::run(command, Vec::new(), LVM_TIMEOUT).await?;
    if output.status.success() {
        return Ok(());
    }
    let message: Vec<_> = String::from_utf8_lossy(&output.stderr).lines().map(|line| line.trim().to_owned()).collect();
    Err(format!("{}: {}", output.status, message.join(" ")).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_belong_to_one_machine_and_never_change() {
        let [initiator, nqn, id] = initiator_names("a").map(|entry| entry.content);
        assert_eq!(id, "4d3d6d99-3d44-4919-ac5f-1a0ecb37e285\n");
        assert_eq!(nqn, format!("nqn.2014-08.org.nvmexpress:uuid:{id}"));
        assert_eq!(initiator, format!("InitiatorName=iqn.2026-01.dev.corten:{id}"));
        assert!(initiator_names("a").iter().zip(initiator_names("b")).all(|(one, other)| *one != other));
    }

    #[test]
    fn the_shipped_settings_go_to_etc() {
        let root = Path::new(concat!(env!("CARGO_WORKSPACE_DIR"), "layers/storage"));
        let paths: Vec<String> = read_settings(root, "/etc").unwrap().into_iter().map(|entry| entry.path).collect();
        assert_eq!(paths, ["/etc/iscsi/iscsid.conf", "/etc/lvm/lvm.conf"]);
    }
}
