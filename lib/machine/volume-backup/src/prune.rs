//! Deletes the expired backups of a volume, and then the packs (data objects) that no remaining backup refers to.

use storage_api::catalog::{self, Kind};
use storage_api::{BackupId, Retention};

use crate::error::Error;
use crate::repository::Repository;
use crate::{manifest, retention};

impl Repository {
    /// Deletes the backups of a volume that are older than `newest`, unless `retention` keeps them, they are pinned, or
    /// they are `in_use`. Then deletes every pack that is no longer needed. The volume must not be backed up at the
    /// same time.
    ///
    /// Backups that cannot be read, for example because their key was removed, expire by the same rules as readable
    /// ones. As long as an unreadable backup is kept, no pack is deleted, because it is unknown which packs that backup
    /// needs.
    ///
    /// # Errors
    /// Fails if the repository is read-only, if a request to the bucket fails, or if the bucket lacks `newest`.
    pub async fn prune(&self, newest: &BackupId, retention: Retention, in_use: &[BackupId]) -> Result<(), Error> {
        self.check_writable()?;
        let volume_path = manifest::volume_path(newest);
        let objects = self.objects_in(&volume_path).await?;
        let all = catalog::backups(&objects);
        if !all.iter().any(|backup| backup.id == *newest) {
            return Err(Error::NotFound(newest.to_string()));
        }
        let expired = retention::expired(&all, newest, retention, in_use);
        let kept: Vec<&BackupId> = all.iter().map(|backup| &backup.id).filter(|id| !expired.contains(id)).collect();
        // A backup counts as existing while the bucket has its manifest, which is the list of its packs. Delete the
        // manifests first, so that an interruption never leaves a backup whose other objects are gone.
        for id in expired {
            self.bucket.delete(&manifest::name(id)).await?;
        }
        // Delete the metadata objects (claim templates and pins) that belong to no kept backup. Besides those of the
        // expired backups, this removes leftovers from failed backups and from earlier releases, whose pruning ignores
        // these objects.
        for object in objects.iter().filter(|object| object.kind != Kind::Manifest && !kept.contains(&&object.id)) {
            self.bucket.delete(&object.name()).await?;
        }
        let mut unused = self.packs_in(&volume_path).await?;
        for id in kept {
            let mut needed = match self.manifest(id).await {
                Err(error @ (Error::WrongKey(_) | Error::Damaged(_) | Error::Version(_))) => {
                    tracing::warn!("no pack of {volume_path} is deleted until this backup expires: {error}");
                    return Ok(());
                }
                manifest => manifest?.packs,
            };
            // `segment` and `run` identify a pack. Its size is not compared, so that the pack is kept even if the
            // bucket's listing reports a wrong size. The sort is for the binary search.
            needed.sort_unstable();
            unused.retain(|pack| {
                needed.binary_search_by_key(&(pack.segment, pack.run), |other| (other.segment, other.run)).is_err()
            });
        }
        for pack in unused {
            self.bucket.delete(&pack.name(&volume_path)).await?;
        }
        Ok(())
    }
}
