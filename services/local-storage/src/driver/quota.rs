//! Keeps pods, logs and image pulls from taking the space that is promised to volumes on the DATA partition.
//!
//! A volume's blocks are allocated in advance, but a block that it shares with a snapshot or clone needs a new one when
//! it is overwritten. Those new blocks come out of the disk's free space. `init` has put all of DATA under one project
//! quota (see [`disk_layout::quota`]). The driver exempts its reserved images from that project, so that their writes
//! never hit the limit, and keeps the limit low enough that the promised space stays free.
//!
//! The functions of this module do blocking I/O. Those that change the limit need [`Store::admission`] to be held.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::path::Path;

use disk_layout::quota::{ALLOWANCE, PROJECT, ROOM_TO_START, reserve};
use linux::quota::{self, NO_PROJECT};
use nix::sys::statvfs::statvfs;

use super::capacity::total_bytes;
use super::error::{At as _, Error};
use super::store::Store;

/// The state of the project, in bytes.
#[derive(Clone, Copy)]
pub struct Quota {
    pub limit: u64,
    pub used: u64,
}

impl Quota {
    pub fn read(store: &Store) -> Result<Quota, Error> {
        // For a directory in the project, statvfs(3) reports the limit as the size of the file system.
        let limit = total_bytes(&statvfs(store.base_dir()).at(store.base_dir())?);
        Ok(Quota { limit, used: quota::used_bytes(store.base_dir(), PROJECT)? })
    }

    /// Returns the limit for a disk of `total` bytes, of which `unpromised` are free and not promised to any image.
    pub fn target_limit(self, total: u64, unpromised: u64) -> u64 {
        // Files that share their blocks are each charged in full, so the sum can exceed the disk. As in `init`, the
        // limit stays below the disk's size, because `read` could not see a higher one.
        let usable = (self.used + unpromised).min(total / 100 * 99);
        let target = usable.saturating_sub(reserve(total) + ALLOWANCE);
        // At boot, `init` allows up to `ROOM_TO_START` more bytes on a full disk, so that services can start. Never
        // lower the limit so far that less than this room remains.
        let target = target.max(self.limit.min(self.used + ROOM_TO_START));
        // Small differences are ignored, so that the limit does not change with every write of the store.
        if target.abs_diff(self.limit) < reserve(total) / 8 { self.limit } else { target }
    }
}

pub fn set_limit(store: &Store, bytes: u64) -> Result<(), Error> {
    // Zero would remove the limit.
    Ok(quota::set_limit(store.base_dir(), PROJECT, bytes.max(1))?)
}

/// Takes `bytes` away from the project. Does nothing on a disk without the quota.
pub fn lower_limit(store: &Store, bytes: u64) -> Result<(), Error> {
    if store.has_quota() && bytes > 0 {
        set_limit(store, Quota::read(store)?.limit.saturating_sub(bytes))?;
    }
    Ok(())
}

/// Takes an image out of the project. Does nothing on a disk without the quota.
pub fn exempt(store: &Store, image: &Path) -> Result<(), Error> {
    if store.has_quota() {
        quota::set_project(image, NO_PROJECT)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use disk_layout::MIB;

    use super::*;

    #[test]
    fn the_limit_leaves_the_promised_space_and_the_reserve_free() {
        // All sizes are in MiB. The disk has 10,000, of which the reserve and the allowance take 564.
        for (case, limit, used, unpromised, expected) in [
            ("an empty disk", 9336, 0, 9900, 9336),
            ("a small change", 9336, 0, 9880, 9336),
            ("3,000 promised", 9336, 1000, 5900, 6336),
            ("the volumes deleted again", 6336, 1000, 8900, 9336),
            ("sparse volumes that share their blocks", 9336, 8000, 5900, 9336),
            ("a full disk after a boot", 6416, 6400, 500, 6416),
            ("a boot that knew nothing of the promises", 9336, 6400, 500, 6416),
        ] {
            let quota = Quota { limit: limit * MIB, used: used * MIB };
            assert_eq!(quota.target_limit(10_000 * MIB, unpromised * MIB), expected * MIB, "{case}");
        }
    }
}
