//! The fields of an ext4 superblock that are needed before mounting. Functions take the start of a device.

use crate::xfs;

/// Number of bytes from the start of a device to the end of its superblock.
pub const HEAD_BYTES: usize = 2048;

/// Byte offset of the 16-byte label.
pub const LABEL_OFFSET: usize = 1024 + 120;

/// Label of the single file system that versions without a partition table used for both STATE and DATA.
pub const LEGACY_LABEL: &str = "CORTEN-DATA";

/// Replaces [`LEGACY_LABEL`] at a reset.
pub const LEGACY_RESET_LABEL: &str = "CORTEN-RESET";

/// Returns the label, or `None` if there is no ext2, ext3 or ext4 file system.
pub fn label(head: &[u8]) -> Option<&str> {
    // XFS keeps inode numbers at the place of the magic number.
    let head = head.get(..HEAD_BYTES).filter(|head| head[1024 + 56..][..2] == [0x53, 0xEF] && !xfs::is_xfs(head))?;
    let name = head[LABEL_OFFSET..][..16].split(|byte| *byte == 0).next()?;
    Some(std::str::from_utf8(name).unwrap_or_default())
}

/// Returns true if the file system was cleanly unmounted: its state is "valid" and it does not need recovery.
pub fn is_clean(head: &[u8]) -> bool {
    const RECOVER: u8 = 4;
    head.get(1024..HEAD_BYTES).is_some_and(|superblock| superblock[58..60] == [1, 0] && superblock[96] & RECOVER == 0)
}
