//! Space checks before writes: the quota of the database and the free space of the file system.
//!
//! Puts may not use the last 64 MiB of the disk, so that reads, deletes and compactions still work when it is full.
//! Other processes can fill the disk to the last byte, and opening the database takes space. So the store holds a
//! ballast file, which it empties when it has to start on a full disk.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use daemon::fs::Ballast;
use parking_lot::Mutex;

/// Space that puts may not use. Deletes, compactions and lease expiry need some when the disk is full.
const RESERVE: u64 = 64 << 20;
/// Name of the ballast file in the data directory.
const BALLAST: &str = "ballast";
/// Enough for opening the database and for a new file of the log.
const BALLAST_BYTES: u32 = 32 << 20;
/// Time for which a member with peers still takes puts on a full disk, while its clients move to those. Refusing would
/// save it nothing, since it gets their puts too; but if all disks are full, the reserve must last.
const DRAIN_PERIOD: Duration = Duration::from_secs(15);
/// Time for which the result of a check is reused.
const CACHE_TTL: Duration = Duration::from_millis(20);

/// Result of a space check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpaceStatus {
    Enough,
    /// The database exceeds its quota. This raises an alarm, since only an administrator can help.
    QuotaExceeded,
    /// The file system is nearly full, which may pass by itself.
    DiskFull,
}

fn classify(used: u64, quota: u64, available: u64) -> SpaceStatus {
    match () {
        () if used > quota => SpaceStatus::QuotaExceeded,
        () if available < RESERVE => SpaceStatus::DiskFull,
        () => SpaceStatus::Enough,
    }
}

/// Checks space, but not for every single write.
#[derive(Debug)]
pub struct Space {
    dir: PathBuf,
    quota: u64,
    last: Mutex<Option<(Instant, SpaceStatus)>>,
    /// The time at which the disk last became full.
    filled: Mutex<Option<Instant>>,
}

impl Space {
    /// Creates a check for a database with a quota in bytes in this directory.
    pub fn new(dir: &Path, quota: u64) -> Self {
        Space { dir: dir.to_owned(), quota, last: Mutex::new(None), filled: Mutex::new(None) }
    }

    /// Checks the space; `used` returns the size of the database.
    pub fn status(&self, used: impl FnOnce() -> u64) -> SpaceStatus {
        let mut last = self.last.lock();
        let now = Instant::now();
        if let Some((at, status)) = *last
            && now.duration_since(at) < CACHE_TTL
        {
            return status;
        }
        let status = classify(used(), self.quota, available(&self.dir));
        if status == SpaceStatus::DiskFull && last.is_none_or(|(_, before)| before != SpaceStatus::DiskFull) {
            tracing::warn!(dir = %self.dir.display(), "the filesystem is nearly full: no space for puts");
            *self.filled.lock() = Some(now);
        }
        *last = Some((now, status));
        status
    }

    /// Returns true if the disk became full less than [`DRAIN_PERIOD`] ago.
    pub fn is_draining(&self) -> bool {
        self.filled.lock().is_some_and(|at| at.elapsed() < DRAIN_PERIOD)
    }
}

/// Returns the free space of a directory's file system in bytes.
///
/// This runs on an async worker, at most once in [`CACHE_TTL`]. The data directory is on a local disk, whose file
/// system answers from counters in memory, and a thread hop would add to the latency of writes.
#[expect(clippy::disallowed_methods, reason = "a local filesystem answers without waiting for the disk")]
fn available(dir: &Path) -> u64 {
    match nix::sys::statvfs::statvfs(dir) {
        // It may use the reserved blocks, which a machine keeps from its pods.
        Ok(found) if nix::unistd::geteuid().is_root() => found.blocks_free() * found.fragment_size(),
        Ok(found) => found.blocks_available() * found.fragment_size(),
        Err(error) => {
            tracing::warn!(%error, dir = %dir.display(), "cannot get the free space of the filesystem");
            u64::MAX
        }
    }
}

fn ballast(dir: &Path) -> Ballast {
    Ballast::new(dir.join(BALLAST), BALLAST_BYTES)
}

/// Empties the ballast file if the disk is full.
pub fn release_ballast(dir: &Path) {
    if dir.exists() && available(dir) < u64::from(BALLAST_BYTES) {
        match ballast(dir).release(BALLAST_BYTES) {
            Ok(0) => {}
            Ok(bytes) => tracing::warn!(bytes, "the filesystem is full: emptied the ballast file"),
            Err(error) => tracing::warn!(%error, "cannot empty the ballast file"),
        }
    }
}

/// Allocates the ballast file if there is room.
pub fn hold_ballast(dir: &Path) {
    if available(dir) >= RESERVE + u64::from(BALLAST_BYTES)
        && let Err(error) = ballast(dir).hold()
    {
        tracing::warn!(%error, "cannot allocate the ballast file");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_is_checked_before_disk_space() {
        let cases = [
            (10, 100, RESERVE, SpaceStatus::Enough),
            (100, 100, u64::MAX, SpaceStatus::Enough),
            (101, 100, u64::MAX, SpaceStatus::QuotaExceeded),
            (101, 100, 0, SpaceStatus::QuotaExceeded),
            (10, 100, RESERVE - 1, SpaceStatus::DiskFull),
            (10, 100, 0, SpaceStatus::DiskFull),
        ];
        for (used, quota, available, expected) in cases {
            assert_eq!(classify(used, quota, available), expected, "{used} of {quota}, {available} free");
        }
    }

    #[test]
    fn ballast_occupies_space_while_there_is_room() {
        use std::os::unix::fs::MetadataExt;
        let dir = tempfile::tempdir().unwrap();
        hold_ballast(dir.path());
        release_ballast(dir.path());
        assert!(dir.path().join(BALLAST).metadata().unwrap().blocks() * 512 >= u64::from(BALLAST_BYTES));
    }

    #[test]
    fn space_measurement_is_cached() {
        let space = Space::new(Path::new("/"), 10);
        assert_eq!(space.status(|| 11), SpaceStatus::QuotaExceeded);
        assert_eq!(space.status(|| panic!("looked again")), SpaceStatus::QuotaExceeded);
    }
}
