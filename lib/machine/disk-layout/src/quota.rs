//! The project quota that limits what pods, their logs and images can take of a DATA partition with XFS.
//!
//! `init` sets the limit at boot. `local-storage` lowers it by the space that it has promised to volumes.

use crate::{MIB, reserved_percent};

/// The ID of the project. Everything on DATA belongs to it, unless it has been exempted.
pub const PROJECT: u32 = 1;
/// What the exempt directories take soon after a start, most of it for the store's log and ballast.
pub const ALLOWANCE: u64 = 64 * MIB;
/// What a machine with a full disk gets of the reserve at a boot, so that the services which make room can start.
pub const ROOM_TO_START: u64 = 16 * MIB;

/// Returns how many bytes of a file system of `total` bytes the limit keeps free for the store, machined and
/// containerd.
pub fn reserve(total: u64) -> u64 {
    total / 100 * reserved_percent(total)
}
