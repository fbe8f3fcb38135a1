//! Limits the space that snapshots take on the disk of the store (Corten's etcd), so that they never fill the disk. Old
//! snapshots are deleted early if necessary.

use std::io;
use std::path::Path;

use disk_layout::format_size;

/// Snapshots may take a tenth of the disk. Beyond that, old snapshots are deleted to make room for a new one.
const DISK_SHARE_DIVISOR: u64 = 10;
/// The space that must remain free after a snapshot. On a small disk, a fifth of the disk is enough. Room for a
/// compaction of the store is required in addition.
const HEADROOM_BYTES: u64 = 1 << 30;

/// Frees space for a new snapshot of `bytes` by deleting as many of the `old` ones as needed. `old` lists their names,
/// oldest first. Deletes nothing if the space would still be insufficient.
///
/// `store_data` is the store's data directory.
pub(super) async fn enforce(directory: &Path, store_data: &Path, old: &[String], bytes: u64) -> io::Result<()> {
    tokio::fs::create_dir_all(directory).await?;
    let mut sizes = Vec::new();
    for name in old {
        sizes.push(tokio::fs::symlink_metadata(directory.join(name)).await?.len());
    }
    let disk = crate::host::blocking::statvfs(directory.to_owned()).await?;
    // The store's directory is exempt from the pods' quota, so it shows the size of the whole disk. It is
    // missing for a moment during a restore.
    let whole_disk = crate::host::blocking::statvfs(store_data.to_owned()).await.unwrap_or(disk);
    let total = whole_disk.blocks() * whole_disk.fragment_size();
    // This leaves out the file system's reserved blocks, which are for the store.
    let available = disk.blocks_available() * disk.fragment_size();
    let count = surplus(total, available, &sizes, bytes).ok_or_else(|| {
        io::Error::other(format!("a snapshot of {} would leave the store too little free space", format_size(bytes)))
    })?;
    for name in &old[..count] {
        tracing::info!("deleting snapshot {name} to free space for the next");
        tokio::fs::remove_file(directory.join(name)).await?;
    }
    Ok(())
}

/// Returns how many of the oldest snapshots to delete, or `None` if deleting cannot free enough space. The newest of
/// the `old` snapshots is always kept. All arguments are sizes in bytes, and `total` and `available` describe the disk.
fn surplus(total: u64, available: u64, old: &[u64], new: u64) -> Option<usize> {
    let max_deletable = old.len().saturating_sub(1);
    (0..=max_deletable).find(|&count| {
        let freed: u64 = old[..count].iter().sum();
        let kept: u64 = old[count..].iter().sum();
        // `new` counts twice: once for the snapshot, and once for a compaction of the store, which has about that size.
        let leaves_room = available + freed >= 2 * new + HEADROOM_BYTES.min(total / 5);
        let is_within_share = kept + new <= total / DISK_SHARE_DIVISOR;
        // The share may be exceeded if nothing more can be deleted.
        leaves_room && (is_within_share || count == max_deletable)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_snapshots_are_deleted_to_keep_the_headroom_but_the_newest_is_kept() {
        // The disk has 1000 bytes, so the headroom is 200 and the share is 100. Each row has the available space, the
        // sizes of the old snapshots, the size of the new snapshot, and the number to delete.
        let table: &[(u64, &[u64], u64, Option<usize>)] = &[
            // The new snapshot needs 2 * 10 + 200 bytes, which just fits. One byte less is not enough.
            (220, &[], 10, Some(0)),
            (219, &[], 10, None),
            // Three snapshots of 30 bytes are within the share, but four are not.
            (900, &[30, 30], 30, Some(0)),
            (900, &[30, 30, 30], 30, Some(1)),
            // The newest old snapshot is kept even though the share is exceeded.
            (700, &[150, 150], 150, Some(1)),
            // Deleting two snapshots frees just enough. With one byte less, the newest would have to go too.
            (200, &[10, 10, 10], 10, Some(2)),
            (199, &[10, 10, 10], 10, None),
        ];
        for &(available, old, new, expected) in table {
            assert_eq!(surplus(1000, available, old, new), expected, "{available} {old:?} {new}");
        }
    }

    #[tokio::test]
    async fn nothing_is_deleted_if_the_new_snapshot_cannot_fit() {
        let directory = tempfile::tempdir().unwrap();
        let old = ["a", "b"].map(str::to_owned);
        for name in &old {
            std::fs::write(directory.path().join(name), "x").unwrap();
        }
        assert!(
            enforce(directory.path(), directory.path(), &old, 1 << 60)
                .await
                .unwrap_err()
                .to_string()
                .contains("too little free space")
        );
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}
