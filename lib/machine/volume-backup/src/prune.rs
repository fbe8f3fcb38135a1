//! Deletes the expired backups of a volume, and then the packs (data objects) that no remaining backup refers to.

use storage_api::BackupId;

use crate::error::Error;
use crate::manifest;
use crate::repository::Repository;

impl Repository {
    /// Keeps the last `retention` backups of a volume up to and including `newest`. Deletes the older ones, and every
    /// pack that is no longer needed. The volume must not be backed up at the same time.
    ///
    /// Backups dated after `newest`, which a wrong clock can cause, are neither counted nor deleted. Backups that
    /// cannot be read, for example after the key was changed, expire like the others. As long as one of them is kept,
    /// no pack is deleted, because it is unknown which packs that backup needs.
    ///
    /// # Errors
    /// Fails if a request to the bucket fails, or if the bucket does not contain `newest`.
    pub async fn prune(&self, newest: &BackupId, retention: u32) -> Result<(), Error> {
        let volume_path = manifest::volume_path(newest);
        let all = self.backups_in(&volume_path).await?;
        let (expired, kept) = split(&all, newest, retention).ok_or_else(|| Error::NotFound(newest.to_string()))?;
        // A manifest lists the packs of a backup. Delete the manifests first, so that an interruption never leaves a
        // backup whose packs are gone.
        for id in expired {
            self.bucket.delete(&manifest::name(id)).await?;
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

/// Splits the backups of a volume, oldest first, into expired and kept ones. Returns `None` if `newest` is absent.
fn split<'a>(all: &'a [BackupId], newest: &BackupId, retention: u32) -> Option<(&'a [BackupId], &'a [BackupId])> {
    let older = all.iter().position(|id| id.time.as_second() == newest.time.as_second())?;
    // `older` backups precede `newest`. Of these, `retention - 1` are kept, because `newest` itself counts too.
    Some(all.split_at(older.saturating_sub(retention.saturating_sub(1) as usize)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::id;

    #[test]
    fn the_newest_backup_and_backups_dated_after_it_never_expire() {
        // Backups are identified by their time in seconds. Each case has the time of `newest`, the retention, and the
        // expected number of expired backups.
        let all = [10, 20, 30, 40].map(id);
        for (newest, retention, expired) in
            [(40, 2, Some(2)), (40, 9, Some(0)), (40, 0, Some(3)), (30, 2, Some(1)), (10, 1, Some(0)), (35, 1, None)]
        {
            let found = split(&all, &id(newest), retention).map(|(expired, _)| expired.len());
            assert_eq!(found, expired, "{newest} {retention}");
        }
    }
}
