//! Temporary snapshots, which are the source of a backup or of a slow copy.
//!
//! On XFS a temporary snapshot shares all its blocks with the volume, so it costs only as much space as the volume
//! overwrites meanwhile. That is usually little, so nothing is reserved for the snapshot. Instead, the caller runs
//! [`SpaceCheck::run`] frequently, and drops the snapshot as soon as the check fails. The check demands a *cushion* of
//! extra free space, so it fails before the volume's writes can. On other file systems the snapshot is a full copy, and
//! its space is reserved.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::sync::Arc;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use storage_api::{Kind, Record, Source};

use super::capacity::{Lifetime, free_bytes, total_bytes};
use super::draft::{Draft, written_bytes};
use super::error::{At as _, Error};
use super::store::Store;
use super::volume::Volume;
use super::{Driver, quota};

/// How often the free space is polled, since no event reports a change. The cushion must be large enough to absorb the
/// volume's writes between two polls.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How far the file system's own bookkeeping may let the free space drift from the rest of the quota.
const QUOTA_SLACK_BYTES: u64 = 16 << 20;

/// Takes a temporary snapshot of a volume. Dropping the draft removes it. This does blocking I/O.
pub fn snapshot(driver: &Arc<Driver>, volume: &Volume) -> Result<(Draft, SpaceCheck), Error> {
    let source = Some(Source::Volume(volume.record.id.clone()));
    let mut record = Record { kind: Kind::Snapshot, source, ..volume.record.clone() };
    record.layout.sparse = true;
    let store = driver.store(&record.layout.disk)?;
    let written = written_bytes(volume)?;
    let mut check = SpaceCheck { disk: store.name.clone(), floor: None };
    let mut content_bytes = written;
    if store.is_xfs() {
        content_bytes = 0;
        let total = total_bytes(&store.statistics()?);
        // The cushion is half of the space that the quota keeps free for system services. It need not exceed `written`,
        // which is all that overwriting the shared blocks can take.
        let cushion = written.min(disk_layout::quota::reserve(total) / 2);
        let _admission = store.admission.lock();
        driver.admit(store, cushion, Lifetime::Temporary)?;
        let bytes = driver.outstanding_bytes(store)? + cushion;
        check.floor = Some(Floor { bytes, copy_bytes: driver.copy_bytes(store) });
    }
    let draft = Draft::with_lifetime(driver, record, content_bytes, Lifetime::Temporary)?;
    volume.copy_to(&draft.file, &draft.image(), &driver.freezer)?;
    Ok((draft, check))
}

/// Decides whether a disk still has room for its temporary snapshot.
#[derive(Clone)]
pub struct SpaceCheck {
    disk: String,
    /// `None` if the snapshot's space is reserved.
    floor: Option<Floor>,
}

/// The free space that a temporary snapshot must leave.
#[derive(Clone, Copy)]
struct Floor {
    /// The space that was promised to images but not yet allocated when the snapshot was taken, plus a cushion.
    bytes: u64,
    /// The total size of the disk's permanent snapshots and clones when the temporary snapshot was taken. Those that
    /// are created later raise the floor by their size.
    copy_bytes: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Keep,
    /// Keep the snapshot, but lower the quota by these bytes, so that pods cannot take the cushion.
    LowerQuota(u64),
    GiveUp,
}

/// Decides whether a temporary snapshot can stay. `spare` is the disk's free space above the floor, or `None` if the
/// free space is below the floor. `quota_free` is what pods may still write if a quota limits them, and `threshold` is
/// the free space below which the kubelet evicts pods.
fn decide(spare: Option<u64>, quota_free: Option<u64>, threshold: u64) -> Verdict {
    let Some(spare) = spare else { return Verdict::GiveUp };
    let Some(quota_free) = quota_free else { return Verdict::Keep };
    // Once the quota has been lowered, the two amounts are about equal and fall together.
    let takes_room_of_pods = spare < quota_free + QUOTA_SLACK_BYTES;
    if takes_room_of_pods && spare < threshold {
        // Pods have at most `spare` bytes while the snapshot exists, which would make the kubelet evict them.
        Verdict::GiveUp
    } else if spare >= quota_free {
        Verdict::Keep
    } else {
        Verdict::LowerQuota(quota_free - spare)
    }
}

impl SpaceCheck {
    /// Checks the disk's free space. If there is too little, fails with [`Error::SnapshotGivenUp`], and the caller must
    /// drop the snapshot. This does blocking I/O, but waits for no other operation of the driver.
    pub fn run(&self, driver: &Driver) -> Result<(), Error> {
        let Some(floor) = self.floor else { return Ok(()) };
        let store = driver.store(&self.disk)?;
        match floor.judge(driver, store)? {
            Verdict::Keep => Ok(()),
            Verdict::LowerQuota(bytes) => match store.admission.try_lock() {
                Some(_admission) => quota::lower_limit(store, bytes),
                // The next check tries again.
                None => Ok(()),
            },
            Verdict::GiveUp => Err(Error::SnapshotGivenUp(self.disk.clone())),
        }
    }

    /// Runs the check until it fails, and returns its error.
    pub async fn until_failure(&self, driver: &Arc<Driver>) -> Error {
        loop {
            let check = self.clone();
            if let Err(error) = driver.blocking(move |driver| check.run(driver)).await {
                return error;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Floor {
    fn judge(self, driver: &Driver, store: &Store) -> Result<Verdict, Error> {
        let floor = self.bytes + driver.copy_bytes(store).saturating_sub(self.copy_bytes);
        let spare = free_bytes(&store.statistics()?).checked_sub(floor);
        let project = statvfs(store.base_dir()).at(store.base_dir())?;
        let quota_free = store.has_quota().then(|| free_bytes(&project));
        let (threshold, _) = driver.threshold_and_margin(store, total_bytes(&project));
        Ok(decide(spare, quota_free, threshold))
    }
}

#[cfg(test)]
mod tests {
    use disk_layout::MIB;

    use super::*;

    #[test]
    fn a_temporary_snapshot_yields_to_volumes_and_to_pods() {
        // All sizes are in MiB.
        let threshold = 100;
        for (case, spare, quota_free, expected) in [
            ("below the floor", None, None, Verdict::GiveUp),
            ("no quota", Some(1), None, Verdict::Keep),
            ("pods have filled their own quota", Some(90), Some(10), Verdict::Keep),
            ("pods could reach the floor", Some(300), Some(350), Verdict::LowerQuota(50 * MIB)),
            ("a lower quota would evict pods", Some(90), Some(140), Verdict::GiveUp),
            ("the lowered quota is running out", Some(90), Some(90), Verdict::GiveUp),
        ] {
            let bytes = |mebibytes: u64| mebibytes * MIB;
            assert_eq!(decide(spare.map(bytes), quota_free.map(bytes), bytes(threshold)), expected, "{case}");
        }
    }
}
