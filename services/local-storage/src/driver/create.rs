//! Creates, expands and deletes volumes and snapshots. A new one is built as a [`Draft`], which becomes visible only
//! once it is complete and durable.
//!
//! An *image* is the file that holds a volume's data. It is either *reserved* (preallocated) or sparse. Calls of
//! `fault::point` mark the places at which tests kill the process, and do nothing in production.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::File;
use std::sync::Arc;

use jiff::Timestamp;
use linux::loopdev;
use storage_api::{Format, Kind, Layout, Record, Source};
use tracing::info;

use super::capacity::Lifetime;
use super::device::Device;
use super::draft::{self, Draft};
use super::error::{At as _, Error};
use super::locks::Key;
use super::volume::Volume;
use super::{Driver, check_id, fault, image, quota, temporary};

/// Computes the record of a new volume or snapshot. `source` is the layout and size of the original, if the new one is
/// a copy. Directory volumes have no image, so they can be neither the source nor the result of a copy. Nothing is
/// written to disk.
pub fn plan(wanted: &Record, source: Option<(&Layout, u64)>) -> Result<Record, Error> {
    let (layout, bytes) = match (wanted.kind, source) {
        (Kind::Volume, None) => (wanted.layout.clone(), wanted.layout.format.size_for(wanted.bytes)?),
        (_, Some((Layout { format: Format::Directory, .. }, _))) => return Err(Error::Directory),
        (Kind::Volume, Some(_)) if wanted.layout.format == Format::Directory => return Err(Error::Directory),
        (Kind::Volume, Some((&Layout { format, .. }, needed))) => {
            // A pod can write anything to a block volume, so the kernel must never mount its contents as a file system.
            if format.volume_mode() != wanted.layout.format.volume_mode() {
                return Err(Error::OtherMode(format.volume_mode()));
            }
            let bytes = format.size_for(if wanted.bytes == 0 { needed } else { wanted.bytes })?;
            if bytes < needed {
                return Err(Error::TooSmall { bytes, needed });
            }
            (Layout { format, ..wanted.layout.clone() }, bytes)
        }
        (Kind::Snapshot, Some((layout, bytes))) if matches!(wanted.source, Some(Source::Volume(_))) => {
            (layout.clone(), bytes)
        }
        (Kind::Snapshot, _) => return Err(Error::NoSource),
    };
    let Record { id, kind, claim_ref, claim_template, cluster_uid, source, .. } = wanted.clone();
    Ok(Record {
        id,
        kind,
        claim_ref,
        claim_template,
        cluster_uid,
        layout,
        bytes,
        source,
        created: Timestamp::now().to_string(),
        ..Record::default()
    })
}

impl Driver {
    /// Creates a volume or snapshot from the fields `id`, `kind`, `claim_ref`, `claim_template`, `cluster_uid`,
    /// `layout`, `bytes` and `source` of `wanted`. If the ID exists already, its record is returned without being
    /// compared with `wanted`.
    ///
    /// A clone is made on the disk that `layout` names, and a snapshot on the disk of its volume. Both keep the file
    /// system of their source, and also its size if `bytes` is 0.
    pub async fn create(self: &Arc<Self>, wanted: Record) -> Result<Record, Error> {
        check_id(&wanted.id)?;
        if let Some(existing) = self.record(wanted.kind, &wanted.id) {
            return Ok(existing);
        }
        let source = match wanted.source.clone() {
            None => None,
            Some(Source::Volume(id)) => Some((Kind::Volume, id)),
            Some(Source::Snapshot(id)) => Some((Kind::Snapshot, id)),
            Some(Source::Backup(backup)) => return self.restore(wanted, backup).await,
        };
        let mut keys = vec![(wanted.kind, wanted.id.clone())];
        let mut permit = None;
        if let Some((kind, id)) = &source {
            keys.push((*kind, id.clone()));
            // Copying every block is slow, so the number of such copies that run at once is limited.
            if self.record(*kind, id).is_some_and(|source| !self.can_reflink(&source, &wanted)) {
                permit = Some(self.slow_step_permit().await?);
            }
        }
        self.locked(keys, move |driver| {
            let _permit = permit;
            // Check again, since a concurrent call may have created the ID while this call waited for the lock.
            match driver.existing(wanted.kind, &wanted.id)? {
                Some(existing) => Ok(existing),
                None => driver.commit(driver.fill(&wanted, source)?),
            }
        })
        .await
    }

    /// Returns true if the copy can share the blocks of its source, which is fast. Both must be on the same XFS file
    /// system.
    fn can_reflink(&self, source: &Record, copy: &Record) -> bool {
        let is_on_same_disk = copy.kind == Kind::Snapshot || copy.layout.disk == source.layout.disk;
        is_on_same_disk && self.is_xfs(&source.layout.disk)
    }

    /// Makes a draft with an empty file system, or with a copy of the source. This does blocking I/O.
    fn fill(self: &Arc<Self>, wanted: &Record, source: Option<Key>) -> Result<Draft, Error> {
        let Some((kind, id)) = source else {
            let content_bytes = 0;
            let draft = Draft::new(self, plan(wanted, None)?, content_bytes)?;
            image::make_file_system(&draft.image(), draft.record.layout.format)?;
            return Ok(draft);
        };
        let source = self.volume(kind, &id)?;
        // A sealed volume may have older data than its claim, or the data of another claim.
        if source.record.sealed {
            return Err(Error::Sealed(id));
        }
        let Record { layout, bytes, .. } = &source.record;
        let record = plan(wanted, Some((layout, *bytes)))?;
        // A reserved image gets its full size anyway. A sparse copy needs space only for the source's data.
        let content_bytes = if record.layout.is_reserved() { 0 } else { draft::written_bytes(&source)? };
        let draft = Draft::new(self, record, content_bytes)?;
        if kind == Kind::Volume
            && self.is_in_use(&id)
            && draft.record.layout.disk != layout.disk
            && self.is_xfs(&layout.disk)
        {
            // Copying to another disk is slow. A quick local snapshot keeps the source from being frozen for that long.
            let (snapshot, space_check) = temporary::snapshot(self, &source)?;
            let check = || self.freezer.check().and_then(|()| space_check.run(self));
            image::copy(&snapshot.file, &draft.file, &draft.image(), check)?;
        } else {
            source.copy_to(&draft.file, &draft.image(), &self.freezer)?;
        }
        let is_either_reserved = layout.is_reserved() || draft.record.layout.is_reserved();
        if is_either_reserved && !self.protects_promised_space(self.store(&draft.record.layout.disk)?) {
            // Writes to a reserved image must never fail, but overwriting a shared block needs a free block. Other
            // writers could fill this disk, so the copy gets blocks of its own right away.
            image::unshare(&draft.file, &draft.image(), || self.freezer.check())?;
        }
        fault::point("copied");
        draft.grow()?;
        Ok(draft)
    }

    pub(super) fn commit(&self, draft: Draft) -> Result<Record, Error> {
        let record = draft.commit()?;
        let Record { kind, id, layout, bytes, .. } = &record;
        info!(id, disk = layout.disk, format = %layout.format, bytes, "created a {}", kind.name());
        self.notify();
        Ok(record)
    }

    /// Grows the image of a volume to at least `bytes`. Its file system is grown later, by [`Self::grow`] or when the
    /// volume is staged.
    pub async fn expand(self: &Arc<Self>, id: &str, bytes: u64) -> Result<Record, Error> {
        self.with_volume(id, move |driver, mut volume| {
            let bytes = volume.format().size_for(bytes)?;
            if bytes <= volume.record.bytes {
                return Ok(volume.record);
            }
            if volume.format() != Format::Directory {
                driver.grow_image(&volume, bytes)?;
            }
            volume.record.bytes = bytes;
            driver.save(&volume)?;
            info!(id = volume.record.id, bytes, "expanded a volume");
            driver.notify();
            Ok(volume.record)
        })
        .await
    }

    fn grow_image(&self, volume: &Volume, bytes: u64) -> Result<(), Error> {
        let (path, layout) = (volume.image(), &volume.record.layout);
        let file = File::options().write(true).open(&path).at(&path)?;
        let store = self.store(&layout.disk)?;
        // The lock keeps two volumes from being granted the same free space.
        let admission = store.admission.lock();
        // An interrupted attempt may have grown the image already.
        let missing = bytes.saturating_sub(file.metadata().at(&path)?.len());
        if layout.is_reserved() && missing > 0 {
            self.admit(store, missing, Lifetime::Permanent)?;
            quota::lower_limit(store, missing)?;
        }
        image::grow(&file, bytes, layout.is_reserved()).at(&path)?;
        drop(admission);
        file.sync_all().at(&path)?;
        fault::point("image grown");
        for device in Device::of(&path)? {
            loopdev::set_capacity(&device.path)?;
        }
        Ok(())
    }

    /// Erases a volume or snapshot. It is not an error if the ID does not exist, unless a disk that might hold it is
    /// not mounted. A staged volume cannot be deleted.
    pub async fn delete(self: &Arc<Self>, kind: Kind, id: &str) -> Result<(), Error> {
        // Removing a directory tree can take minutes, so the number of concurrent removals is limited.
        let is_directory = self.record(kind, id).is_some_and(|record| record.layout.format == Format::Directory);
        let permit = if is_directory { Some(self.slow_step_permit().await?) } else { None };
        let id = id.to_owned();
        self.locked(vec![(kind, id.clone())], move |driver| {
            let _permit = permit;
            match driver.volume(kind, &id) {
                Err(Error::NotFound { .. }) => Ok(()),
                volume => driver.erase(&volume?),
            }
        })
        .await
    }

    fn erase(&self, volume: &Volume) -> Result<(), Error> {
        let Record { kind, id, layout, .. } = &volume.record;
        volume.ensure_unused()?;
        // The directory is first moved out of the way. Dropping `discarded` removes it.
        let discarded = self.store(&layout.disk)?.discard(&volume.dir)?;
        self.state.lock().entries.remove(&(*kind, id.clone()));
        fault::point("discarded");
        daemon::fs::sync_parent(&volume.dir).at(&volume.dir)?;
        discarded.free_image();
        drop(discarded);
        info!(id, "deleted a {}", kind.name());
        self.notify();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_record_has_the_origin_and_needs_no_second_write() {
        let wanted = Record { bytes: 1 << 30, cluster_uid: Some("a".to_owned()), ..Record::default() };
        assert_eq!(plan(&wanted, None).unwrap().cluster_uid, wanted.cluster_uid);
    }

    #[test]
    fn a_copy_keeps_the_file_system_of_its_source() {
        use Format::{Block, Directory, Ext4, Xfs};
        // The request names the disk `new`. The source, given as format and MiB, is on the disk `old`. The expected
        // text is "FORMAT MIB DISK" or the start of the error. XFS has a minimum size of 300 MiB.
        for (kind, format, mebibytes, source, expected) in [
            (Kind::Volume, Xfs, 1, None, "xfs 300 new"),
            (Kind::Volume, Ext4, 400, Some((Xfs, 300)), "xfs 400 new"),
            (Kind::Volume, Ext4, 100, Some((Xfs, 300)), "xfs 300 new"),
            (Kind::Volume, Xfs, 0, Some((Ext4, 20)), "ext4 20 new"),
            (Kind::Volume, Ext4, 100, Some((Ext4, 1024)), "its source has 1Gi, which does not fit into 100Mi"),
            (Kind::Volume, Ext4, 100, Some((Block, 100)), "its source has volumeMode: Block"),
            (Kind::Volume, Block, 100, Some((Ext4, 100)), "its source has volumeMode: Filesystem"),
            (Kind::Volume, Directory, 100, Some((Ext4, 100)), "a volume of type: directory"),
            // 2^30 MiB is 1 PiB, which exceeds the maximum size of a volume.
            (Kind::Volume, Ext4, 1 << 30, None, "a volume must be smaller"),
            (Kind::Snapshot, Ext4, 0, Some((Block, 5)), "block 5 old"),
            (Kind::Snapshot, Ext4, 0, Some((Directory, 5)), "a volume of type: directory"),
            (Kind::Snapshot, Ext4, 0, None, "a snapshot needs a volume"),
        ] {
            let layout = |disk: &str, format| Layout { disk: disk.to_owned(), format, sparse: false };
            let wanted = Record {
                kind,
                layout: layout("new", format),
                bytes: mebibytes << 20,
                source: source.map(|_| Source::Volume("a".to_owned())),
                ..Record::default()
            };
            let source = source.map(|(format, mebibytes): (_, u64)| (layout("old", format), mebibytes << 20));
            let found = match plan(&wanted, source.as_ref().map(|(layout, bytes)| (layout, *bytes))) {
                Ok(Record { layout, bytes, .. }) => format!("{} {} {}", layout.format, bytes >> 20, layout.disk),
                Err(error) => error.to_string(),
            };
            assert!(found.starts_with(expected), "{expected}: {found}");
        }
    }
}
