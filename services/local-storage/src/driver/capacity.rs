//! Computes the space that a disk has available for new volumes and snapshots.
//!
//! No running total is kept, because it could be wrong after a crash. Each computation starts from the free space of
//! the file system, and subtracts what the images have reserved but not yet allocated. An image is the file that holds
//! a volume or snapshot, and a draft is a volume or snapshot that is still being created. The functions of this module
//! do blocking I/O.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use disk_layout::quota::reserve;
use nix::sys::statvfs::{Statvfs, statvfs};
use storage_api::{DATA, Disk, Kind, Record, Source};

use super::error::{At as _, Error};
use super::quota::{self, Quota};
use super::store::Store;
use super::{Driver, image};

const MIB: u64 = 1 << 20;
/// The unit in which `stat` counts the blocks of a file.
pub const STAT_BLOCK_BYTES: u64 = 512;
/// The share of a user volume that is kept free for its file system's own needs, such as the extent trees of images.
const USER_VOLUME_KEEP_PERCENT: u64 = 1;

/// On the DATA partition, a margin is kept free in addition to the kubelet's eviction threshold. The margin is a third
/// of that threshold, but at most this size.
const MAX_MARGIN_BYTES: u64 = 2 << 30;

/// The space that is guaranteed to one image. `bytes` is 0 for a sparse image or a directory.
#[derive(Clone)]
pub struct Reservation {
    pub disk: String,
    pub kind: Kind,
    pub bytes: u64,
    /// True if the image was copied from another, and may thus share blocks.
    pub is_copy: bool,
    pub is_sparse: bool,
    pub lifetime: Lifetime,
    pub image: Image,
}

/// Says where the file of a [`Reservation`] is.
#[derive(Clone)]
pub enum Image {
    At(PathBuf),
    /// The file of a draft. It is held open, because its path changes when the draft is committed.
    Open(Arc<File>),
    /// The file has not been created yet.
    None,
}

impl Reservation {
    pub fn of(record: &Record, image: Image) -> Reservation {
        Reservation {
            disk: record.layout.disk.clone(),
            kind: record.kind,
            bytes: if record.layout.is_reserved() { record.bytes } else { 0 },
            is_copy: matches!(record.source, Some(Source::Volume(_) | Source::Snapshot(_))),
            is_sparse: !record.layout.is_reserved(),
            lifetime: Lifetime::Permanent,
            image,
        }
    }

    /// Returns true if the image is exempt from the disk's project [`quota`]. A permanent sparse image is not exempt:
    /// it has no guaranteed space, so its growth counts against the same limit as the writes of pods.
    pub fn is_exempt(&self) -> bool {
        !self.is_sparse || self.lifetime == Lifetime::Temporary
    }

    fn is_permanent_copy(&self) -> bool {
        self.is_copy && self.lifetime == Lifetime::Permanent
    }
}

/// The space that one image has reserved and allocated, in bytes.
#[derive(Clone, Copy, Debug, Default)]
struct ImageUsage {
    reserved: u64,
    allocated: u64,
    /// The part of `allocated` that needs new blocks when it is overwritten.
    shared: u64,
    is_exempt: bool,
}

impl ImageUsage {
    /// Returns the space that the image may still allocate: its holes, and replacements for its shared blocks.
    fn outstanding(&self) -> u64 {
        self.reserved.saturating_sub(self.allocated.saturating_sub(self.shared))
    }
}

/// Returns the free space that no image has reserved.
///
/// `free` is the unused part of the project quota, and `disk_free` is the free space of the whole file system. On a
/// disk without a quota, the two are equal.
fn unreserved_bytes(free: u64, disk_free: u64, images: &[ImageUsage]) -> u64 {
    // The quota's limit was already lowered by the reservations of the exempt images, so only the outstanding space of
    // the non-exempt images is subtracted from `free`. All images are subtracted from `disk_free`.
    let non_exempt = images.iter().filter(|image| !image.is_exempt);
    let left_in_quota = free.saturating_sub(non_exempt.map(ImageUsage::outstanding).sum());
    let left_on_disk = disk_free.saturating_sub(images.iter().map(ImageUsage::outstanding).sum());
    left_in_quota.min(left_on_disk)
}

pub fn total_bytes(statistics: &Statvfs) -> u64 {
    statistics.blocks() * statistics.fragment_size()
}

pub fn free_bytes(statistics: &Statvfs) -> u64 {
    statistics.blocks_available() * statistics.fragment_size()
}

/// Says how long an image will exist.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Lifetime {
    Permanent,
    /// The image exists only during a backup or a copy. It may use the space that is otherwise kept free.
    Temporary,
}

/// Says how a measurement finds the blocks that images share.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Accuracy {
    /// Assume that all blocks are shared, which is fast.
    WorstCase,
    /// Read the extents of all images.
    Exact,
}

/// The result of measuring a disk, in bytes.
struct Space {
    total: u64,
    unreserved: u64,
    unreserved_if_trash_emptied: u64,
    keep_free: u64,
}

impl Space {
    /// Returns the space for new volumes, rounded down to whole MiB.
    fn available(&self) -> u64 {
        self.usable(self.unreserved_if_trash_emptied, Lifetime::Permanent)
    }

    /// Returns the part of `unreserved` bytes that an image with this lifetime may take.
    fn usable(&self, unreserved: u64, lifetime: Lifetime) -> u64 {
        match lifetime {
            Lifetime::Permanent => unreserved.saturating_sub(self.keep_free) / MIB * MIB,
            Lifetime::Temporary => unreserved,
        }
    }
}

impl Driver {
    /// Lists the reservations of all images and drafts on a disk.
    fn reservations(&self, store: &Store) -> Vec<Reservation> {
        let state = self.state.lock();
        let records = state.entries.values().map(|entry| &entry.record);
        let path = |record: &Record| store.dir(record.kind, &record.id).join(image::FILE);
        let committed = records.map(|record| Reservation::of(record, Image::At(path(record))));
        committed.chain(state.drafts.values().cloned()).filter(|reservation| reservation.disk == store.name).collect()
    }

    /// Measures the images that have reserved space on a disk.
    fn image_usage(&self, store: &Store, accuracy: Accuracy) -> Result<Vec<ImageUsage>, Error> {
        let reservations = self.reservations(store);
        // Only copies on XFS share blocks, through reflinks. A temporary snapshot is ignored, because it is deleted as
        // soon as its space is needed.
        let may_share = store.is_xfs() && reservations.iter().any(Reservation::is_permanent_copy);
        let mut images = Vec::new();
        for reservation in reservations.into_iter().filter(|reservation| reservation.bytes > 0) {
            let is_exempt = reservation.is_exempt();
            let file = match reservation.image {
                Image::Open(file) => file,
                Image::At(path) => match File::open(&path) {
                    // The volume has just been deleted.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                    opened => Arc::new(opened.at(&path)?),
                },
                Image::None => continue,
            };
            let metadata = file.metadata().at(store.base_dir())?;
            let allocated = metadata.blocks() * STAT_BLOCK_BYTES;
            // Snapshots are never written, so their shared blocks never have to be replaced.
            let shared = if reservation.kind == Kind::Snapshot || !may_share {
                0
            } else if accuracy == Accuracy::Exact {
                image::sum(&file, |extent| extent.is_shared).at(store.base_dir())?
            } else {
                allocated
            };
            images.push(ImageUsage { reserved: reservation.bytes, allocated, shared, is_exempt });
        }
        Ok(images)
    }

    /// Returns the space that is promised to the images on a disk, but not yet allocated.
    pub(super) fn outstanding_bytes(&self, store: &Store) -> Result<u64, Error> {
        Ok(self.image_usage(store, Accuracy::Exact)?.iter().map(ImageUsage::outstanding).sum())
    }

    /// Adds up the reservations of the snapshots and clones on a disk, without any I/O.
    pub(super) fn copy_bytes(&self, store: &Store) -> u64 {
        let copies = self.reservations(store).into_iter().filter(Reservation::is_permanent_copy);
        copies.map(|reservation| reservation.bytes).sum()
    }

    /// Returns true if nothing else can consume the free space that the driver has promised to images on a disk. Pods
    /// write to DATA, so DATA is protected only if it has a quota. A user volume holds no scratch space, logs or
    /// container images, so it is protected unless it has a sparse or directory volume, which can grow freely.
    pub(super) fn protects_promised_space(&self, store: &Store) -> bool {
        if store.name == DATA {
            return store.has_quota();
        }
        self.reservations(store).iter().all(Reservation::is_exempt)
    }

    /// Sets the limit of a disk's quota so that pods can take all the free space that is not promised to an image. Does
    /// nothing on a disk without a quota.
    pub(super) fn update_quota(&self, store: &Store) -> Result<(), Error> {
        if !store.has_quota() {
            return Ok(());
        }
        let _admission = store.admission.lock();
        let images = self.image_usage(store, Accuracy::Exact)?;
        let outstanding: u64 = images.iter().filter(|image| image.is_exempt).map(ImageUsage::outstanding).sum();
        let current = Quota::read(store)?;
        let disk = store.statistics()?;
        let limit = current.target_limit(total_bytes(&disk), free_bytes(&disk).saturating_sub(outstanding));
        // The limit is not lowered while a temporary snapshot exists. The blocks that a volume shares with the snapshot
        // may have been counted as outstanding, and lowering the limit for them could make the kubelet evict pods.
        let has_temporary = self.reservations(store).iter().any(|found| found.lifetime == Lifetime::Temporary);
        if limit > current.limit || (limit < current.limit && !has_temporary) {
            quota::set_limit(store, limit)?;
        }
        Ok(())
    }

    /// Measures a disk, taking the reservations of all its images and drafts into account.
    fn measure(&self, store: &Store, accuracy: Accuracy) -> Result<Space, Error> {
        let images = self.image_usage(store, accuracy)?;
        // The free space is read last, so that a block that is allocated meanwhile counts twice rather than not at all.
        let directory = statvfs(store.base_dir()).at(store.base_dir())?;
        let disk = store.statistics()?;
        let mut total = total_bytes(&disk);
        if store.has_quota() {
            total -= reserve(total);
        }
        let (threshold, margin) = self.threshold_and_margin(store, total);
        let (free, disk_free, trash) = (free_bytes(&directory), free_bytes(&disk), self.trash_bytes(store));
        Ok(Space {
            total,
            unreserved: unreserved_bytes(free, disk_free, &images),
            unreserved_if_trash_emptied: unreserved_bytes(free + trash, disk_free + trash, &images),
            keep_free: threshold + margin,
        })
    }

    /// Returns the free space below which the kubelet evicts pods, and the margin that volumes leave above that.
    pub(super) fn threshold_and_margin(&self, store: &Store, total: u64) -> (u64, u64) {
        if store.name != DATA {
            return (0, total / 100 * USER_VOLUME_KEEP_PERCENT);
        }
        let threshold = (total / 100 * u64::from(self.settings.keep_free_percent)).max(self.settings.keep_free_bytes);
        // Without a margin, any small write could cross the threshold. The kubelet would then evict pods in vain,
        // because eviction frees no reserved space.
        (threshold, (threshold / 3).min(MAX_MARGIN_BYTES))
    }

    /// Returns true if half of the margin is used up, at which point volumes in the trash must be erased.
    pub(super) fn is_short_of_space(&self, store: &Store) -> Result<bool, Error> {
        let directory = statvfs(store.base_dir()).at(store.base_dir())?;
        let (threshold, margin) = self.threshold_and_margin(store, total_bytes(&directory));
        Ok(free_bytes(&directory) < threshold + (margin / 2).max(MIB))
    }

    pub(super) fn describe(&self, store: &Store) -> Disk {
        let name = store.name.clone();
        let prepared = self.refresh(store).and_then(|()| self.update_quota(store));
        match prepared.and_then(|()| self.measure(store, Accuracy::Exact)) {
            Ok(space) => Disk { name, total_bytes: space.total, available_bytes: space.available(), failure: None },
            Err(error) => Disk { name, failure: Some(error.to_string()), ..Disk::default() },
        }
    }

    /// Checks that a disk has `needed` bytes available, and erases deleted volumes if that is what it takes. The caller
    /// must hold [`Store::admission`] until it has allocated the space or registered a [`Reservation`].
    pub(super) fn admit(&self, store: &Store, needed: u64, lifetime: Lifetime) -> Result<(), Error> {
        // A full disk also rejects volumes that reserve nothing.
        let needed = needed.max(MIB);
        // The slow, exact measurement is needed only if the worst case does not fit.
        let space = self.measure(store, Accuracy::WorstCase)?;
        if space.usable(space.unreserved, lifetime) >= needed {
            return Ok(());
        }
        // The quota may not yet include the space of a volume that has just been deleted.
        self.update_quota(store)?;
        loop {
            let space = self.measure(store, Accuracy::Exact)?;
            if space.usable(space.unreserved, lifetime) >= needed {
                return Ok(());
            }
            // A request that cannot fit anyway must not empty the trash.
            let available = space.usable(space.unreserved_if_trash_emptied, lifetime);
            if available < needed || !self.purge_oldest(store)? {
                return Err(Error::NoSpace { node: self.node.clone(), disk: store.name.clone(), available, needed });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_count_once_with_and_without_a_quota() {
        let image = |reserved, allocated, shared| ImageUsage { reserved, allocated, shared, is_exempt: true };
        // The disk has a size of 1000. The first image is a preallocated volume of 100, of which 30 are written. The
        // second is its snapshot, which reserves 100 too, but so far has only the 30 that it shares with the volume.
        // So 70 holes and 30 shared blocks are still to be allocated.
        let with_snapshot = [image(100, 100, 30), image(100, 30, 0)];
        let sparse_copy = [ImageUsage { is_exempt: false, ..image(30, 0, 0) }];
        for (name, free, disk_free, images, expected) in [
            ("reserved", 900, 900, &[image(100, 100, 0)][..], 900),
            ("being made", 1000, 1000, &[image(100, 0, 0)], 900),
            ("snapshot", 900, 900, &with_snapshot, 800),
            ("snapshot under a quota that has been lowered from 950 by 200", 750, 900, &with_snapshot, 750),
            ("snapshot on a disk that others have filled", 750, 300, &with_snapshot, 200),
            ("sparse copy being made under a quota of 950", 950, 1000, &sparse_copy, 920),
            ("overbooked", 50, 50, &with_snapshot, 0),
        ] {
            assert_eq!(unreserved_bytes(free, disk_free, images), expected, "{name}");
        }
    }
}
