//! Space checks before writes: the quota of the database and the free space of the file system.
//!
//! Puts may not use the last 64 MiB of the disk, so that reads, deletes and compactions still work when it is full.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Space that puts may not use. Deletes, compactions and lease expiry need some when the disk is full.
const RESERVE: u64 = 64 << 20;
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
}

impl Space {
    /// Creates a check for a database with a quota in bytes in this directory.
    pub fn new(dir: &Path, quota: u64) -> Self {
        Space { dir: dir.to_owned(), quota, last: Mutex::new(None) }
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
        let status = classify(used(), self.quota, self.available());
        if status == SpaceStatus::DiskFull && last.is_none_or(|(_, before)| before != SpaceStatus::DiskFull) {
            tracing::warn!(dir = %self.dir.display(), "the file system is nearly full: rejecting puts");
        }
        *last = Some((now, status));
        status
    }

    /// Returns the free space of the file system in bytes.
    fn available(&self) -> u64 {
        match nix::sys::statvfs::statvfs(&self.dir) {
            Ok(found) => found.blocks_available() * found.fragment_size(),
            Err(error) => {
                tracing::warn!(%error, dir = %self.dir.display(), "cannot get the free space of the file system");
                u64::MAX
            }
        }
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
    fn space_measurement_is_cached() {
        let space = Space::new(Path::new("/"), 10);
        assert_eq!(space.status(|| 11), SpaceStatus::QuotaExceeded);
        assert_eq!(space.status(|| panic!("looked again")), SpaceStatus::QuotaExceeded);
    }
}
