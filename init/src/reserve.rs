//! Keeps a part of an XFS DATA from pods, for the store, machined and containerd. On ext4, reserved blocks do that.
//!
//! Everything on DATA belongs to one project with a limit, except for the directories of those three. statfs(2) of a
//! directory in the project shows the limit, so the kubelet and machined see a full disk when pods do.
//! `local-storage` exempts its reserved volumes as well, and adjusts the limit while it runs.

use crate::step::Outcome;
use disk_layout::format_size;
use disk_layout::quota::{ALLOWANCE, PROJECT, ROOM_TO_START, reserve};
use linux::quota;
use nix::sys::statfs::{XFS_SUPER_MAGIC, statfs};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

const DATA: &str = "/var";

/// Whether what is created in a directory counts against the limit.
#[derive(Clone, Copy)]
enum Contents {
    Limited,
    Exempt,
}

/// Directories below DATA with their modes, parents first. Others are like their parents.
const DIRECTORIES: &[(&str, u32, Contents)] = &[
    ("", 0o755, Contents::Limited),
    // STATE is mounted in it, so it is older than the project.
    ("lib", 0o755, Contents::Limited),
    ("lib/store", 0o700, Contents::Exempt),
    // No pod can be evicted unless containerd can record that its containers have ended.
    ("lib/containerd", 0o711, Contents::Exempt),
    ("lib/containerd/io.containerd.content.v1.content", 0o755, Contents::Limited),
    ("lib/containerd/io.containerd.snapshotter.v1.overlayfs", 0o700, Contents::Limited),
    // All of it must be exempt: CRI-O lifts the limit of the project in which it finds the directory of its layers.
    ("lib/crio", 0o711, Contents::Exempt),
    ("lib/cni", 0o755, Contents::Exempt),
    // The kubelet makes its sockets anew at each start.
    ("lib/kubelet", 0o755, Contents::Limited),
    ("lib/kubelet/device-plugins", 0o755, Contents::Exempt),
    ("lib/kubelet/pod-resources", 0o750, Contents::Exempt),
    ("log", 0o755, Contents::Limited),
    ("log/services", 0o750, Contents::Exempt),
];

/// Removing an image or a container writes to this file. Its directory must be limited, as the kubelet measures the
/// room for images there.
const SNAPSHOTS_DATABASE: &str = "lib/containerd/io.containerd.snapshotter.v1.overlayfs/metadata.db";

/// Sets the reserve aside, beyond all that is in use now.
pub fn keep() -> Outcome {
    let data = Path::new(DATA);
    if !statfs(data).is_ok_and(|found| found.filesystem_type() == XFS_SUPER_MAGIC) {
        return Ok("needs no quota".to_owned());
    }
    // Until the new limit is set, statfs shows the whole file system, and the old one does not get in the way.
    quota::set_limit(data, PROJECT, 0)?;
    let marked = mark(data);
    let found = statfs(data).map_err(|errno| linux::Error::new("statfs", DATA, errno))?;
    let bytes = |blocks: u64| blocks * found.block_size().unsigned_abs();
    let limit = limit(bytes(found.blocks()), bytes(found.blocks_available()), quota::used_bytes(data, PROJECT)?);
    quota::set_limit(data, PROJECT, limit)?;
    marked?;
    Ok(format!("pods and images may take {} of {}", format_size(limit), format_size(bytes(found.blocks()))))
}

fn mark(data: &Path) -> linux::Result<()> {
    let failed = |path: &Path, error| linux::Error::new("create", path.display().to_string(), error);
    for (name, mode, contents) in DIRECTORIES {
        let path = data.join(name);
        DirBuilder::new().recursive(true).mode(*mode).create(&path).map_err(|error| failed(&path, error))?;
        match contents {
            Contents::Limited => quota::set_project(&path, PROJECT)?,
            Contents::Exempt => quota::stop_inheriting(&path)?,
        }
    }
    // containerd takes an empty file for a new database.
    let path = data.join(SNAPSHOTS_DATABASE);
    File::options().create(true).append(true).mode(0o600).open(&path).map_err(|error| failed(&path, error))?;
    quota::set_project(&path, quota::NO_PROJECT)
}

/// Returns the limit of a project that has `used` bytes on a file system of `total`, of which `free` are left.
fn limit(total: u64, free: u64, used: u64) -> u64 {
    let reserve = reserve(total);
    // Files that share their blocks are each charged in full, so the sum can exceed the disk. XFS needs about 1 %.
    let usable = (used + free).min(total / 100 * 99);
    let to_start = used + free.saturating_sub(reserve / 2).min(ROOM_TO_START);
    // Zero would be no limit.
    usable.saturating_sub(reserve + ALLOWANCE).max(to_start).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use disk_layout::MIB;

    #[test]
    fn no_directory_of_crio_is_in_the_project() {
        let mut of_crio = DIRECTORIES.iter().filter(|(name, ..)| name.starts_with("lib/crio")).peekable();
        assert!(of_crio.peek().is_some() && of_crio.all(|(.., contents)| matches!(contents, Contents::Exempt)));
    }

    #[test]
    fn the_limit_leaves_the_reserve_free() {
        for (what, free, used, want) in [
            ("new", 9900, 0, 9336),
            ("a store of 1000", 5900, 3000, 8336),
            ("clones", 5900, 8000, 9336),
            ("full", 500, 9400, 9416),
            ("half of the reserve is gone", 250, 9650, 9650),
            ("no room at all", 0, 9900, 9900),
        ] {
            assert_eq!(limit(10_000 * MIB, free * MIB, used * MIB), want * MIB, "{what}");
        }
    }
}
