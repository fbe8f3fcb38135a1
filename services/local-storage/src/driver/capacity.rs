//! The room on a disk. Nothing is booked: it is measured, from the free space and from what the images have taken.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use nix::sys::statvfs::{Statvfs, fstatvfs, statvfs};
use storage_api::{DATA, Disk, Kind, Record, Source};

use super::error::{At as _, Error};
use super::store::Store;
use super::{Driver, image};

const MIB: u64 = 1 << 20;
/// For the file system's own needs, such as the extent trees of images.
const USER_VOLUME_KEEP_PERCENT: u64 = 1;

const MAX_MARGIN_BYTES: u64 = 2 << 30;

/// What an image has been promised.
#[derive(Clone)]
pub struct Reservation {
    pub disk: String,
    pub kind: Kind,
    pub bytes: u64,
    /// Whether it may share blocks with other images.
    pub is_copy: bool,
    pub image: Image,
}

#[derive(Clone)]
pub enum Image {
    At(PathBuf),
    /// One that is being made, and will be renamed.
    Open(Arc<File>),
    None,
}

impl Reservation {
    pub fn of(record: &Record, image: Image) -> Reservation {
        Reservation {
            disk: record.layout.disk.clone(),
            kind: record.kind,
            bytes: if record.layout.is_reserved() { record.bytes } else { 0 },
            is_copy: matches!(record.source, Some(Source::Volume(_) | Source::Snapshot(_))),
            image,
        }
    }
}

/// In bytes.
#[derive(Clone, Copy, Debug, Default)]
struct ImageUsage {
    reserved: u64,
    allocated: u64,
    /// The part of `allocated` that needs new blocks when it is overwritten.
    shared: u64,
}

/// Returns what is left after all promises. `free` is as a directory shows it, which is what a project quota leaves,
/// if there is one; that has charged shared blocks to each of their files. `disk_free` is as a file shows it.
fn unreserved_bytes(free: u64, disk_free: u64, images: &[ImageUsage]) -> u64 {
    let holes = images.iter().map(|image| image.reserved.saturating_sub(image.allocated));
    let unowned =
        images.iter().map(|image| image.reserved.saturating_sub(image.allocated.saturating_sub(image.shared)));
    free.saturating_sub(holes.sum()).min(disk_free.saturating_sub(unowned.sum()))
}

fn free_bytes(statistics: &Statvfs) -> u64 {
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
    /// It assumes that all blocks are shared, which is fast.
    WorstCase,
    /// It reads the extents of all images.
    Exact,
}

/// The result of measuring a disk, in bytes.
struct Space {
    total: u64,
    unreserved: u64,
    keep_free: u64,
}

impl Space {
    fn available(&self) -> u64 {
        self.unreserved.saturating_sub(self.keep_free) / MIB * MIB
    }
}

impl Driver {
    /// Finding the shared blocks means reading all extents. Without `is_exact`, it assumes the worst instead.
    fn measure(&self, store: &Store, accuracy: Accuracy) -> Result<Space, Error> {
        let reservations: Vec<Reservation> = {
            let state = self.state.lock();
            let records = state.entries.values().map(|entry| &entry.record);
            let path = |record: &Record| store.dir(record.kind, &record.id).join(image::FILE);
            let made = records.map(|record| Reservation::of(record, Image::At(path(record))));
            made.chain(state.drafts.values().cloned()).filter(|reservation| reservation.disk == store.name).collect()
        };
        let may_share = store.is_xfs() && reservations.iter().any(|reservation| reservation.is_copy);
        let mut images = Vec::new();
        let mut any_file = None;
        for reservation in reservations.into_iter().filter(|reservation| reservation.bytes > 0) {
            let file = match reservation.image {
                Image::Open(file) => file,
                Image::At(path) => match File::open(&path) {
                    // It has just been deleted.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                    opened => Arc::new(opened.at(&path)?),
                },
                Image::None => continue,
            };
            let metadata = file.metadata().at(store.base_dir())?;
            let allocated = metadata.blocks() * 512;
            // Snapshots are never written, so their shared blocks never have to be replaced.
            let shared = if reservation.kind == Kind::Snapshot || !may_share {
                0
            } else if accuracy == Accuracy::Exact {
                image::sum(&file, |extent| extent.is_shared).at(store.base_dir())?
            } else {
                allocated
            };
            images.push(ImageUsage { reserved: reservation.bytes, allocated, shared });
            any_file = Some(file);
        }
        // Last, so that a block that is taken meanwhile counts twice rather than not at all.
        let directory = statvfs(store.base_dir()).at(store.base_dir())?;
        let disk = match any_file {
            Some(file) => fstatvfs(&*file).at(store.base_dir())?,
            None => directory,
        };
        let total = directory.blocks() * directory.fragment_size();
        let keep_free = if store.name == DATA {
            let threshold =
                (total / 100 * u64::from(self.settings.keep_free_percent)).max(self.settings.keep_free_bytes);
            // Without a margin, the next log line would have pods evicted, which frees no reservation.
            threshold + (threshold / 3).min(MAX_MARGIN_BYTES)
        } else {
            total / 100 * USER_VOLUME_KEEP_PERCENT
        };
        Ok(Space { total, unreserved: unreserved_bytes(free_bytes(&directory), free_bytes(&disk), &images), keep_free })
    }

    pub(super) fn describe(&self, store: &Store) -> Disk {
        let name = store.name.clone();
        match self.refresh(store).and_then(|()| self.measure(store, Accuracy::Exact)) {
            Ok(space) => Disk { name, total_bytes: space.total, available_bytes: space.available(), failure: None },
            Err(error) => Disk { name, failure: Some(error.to_string()), ..Disk::default() },
        }
    }

    /// Checks that the disk has room. What `is_temporary` may use the part that is kept free. The caller holds
    /// [`Store::admission`] until it has taken the room or left a [`Reservation`].
    pub(super) fn admit(&self, store: &Store, needed: u64, lifetime: Lifetime) -> Result<(), Error> {
        // What reserves nothing is still refused by a disk that is full.
        let needed = needed.max(MIB);
        let mut available = 0;
        for accuracy in [Accuracy::WorstCase, Accuracy::Exact] {
            let space = self.measure(store, accuracy)?;
            available = if lifetime == Lifetime::Temporary { space.unreserved } else { space.available() };
            if available >= needed {
                return Ok(());
            }
        }
        Err(Error::NoSpace { node: self.node.clone(), disk: store.name.clone(), available, needed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_count_once_with_and_without_a_quota() {
        let image = |reserved, allocated, shared| ImageUsage { reserved, allocated, shared };
        // A volume of 100 with 30 written, and its snapshot, on a disk of 1000.
        let with_snapshot = [image(100, 100, 30), image(100, 30, 0)];
        for (name, free, disk_free, images, expected) in [
            ("reserved", 900, 900, &[image(100, 100, 0)][..], 900),
            ("being made", 1000, 1000, &[image(100, 0, 0)], 900),
            ("snapshot", 900, 900, &with_snapshot, 800),
            ("snapshot under a quota of 950", 820, 900, &with_snapshot, 750),
            ("snapshot on a disk that others have filled", 820, 300, &with_snapshot, 200),
            ("overbooked", 50, 50, &with_snapshot, 0),
        ] {
            assert_eq!(unreserved_bytes(free, disk_free, images), expected, "{name}");
        }
    }
}
