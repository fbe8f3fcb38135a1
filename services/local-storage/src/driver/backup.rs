//! Backs volumes up to an S3 bucket, and restores them from it. The crate `volume-backup` does the transfers.
//!
//! These operations wait for a remote server. Unlike the driver's other operations, they are therefore cancelled when
//! their future is dropped.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use storage_api::{BackupId, BackupStatus, Format, Kind, Layout, Record, Retention, Spec, UNKNOWN_CLUSTER, cluster_id};
use tracing::{info, warn};
use volume_backup::{About, Origin, Repository};

use super::create::plan;
use super::draft::Draft;
use super::error::Error;
use super::{Driver, temporary};

/// The file in a volume's directory in which `volume-backup` keeps its index between backups.
const INDEX_FILE: &str = "backup-index";

/// Lets async code drop a value whose destructor does blocking I/O, such as a [`Draft`] (an unfinished volume).
struct DropOnBlockingThread<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> DropOnBlockingThread<T> {
    /// Moves the value out. The caller must be on a blocking thread when it drops the value.
    fn take(&mut self) -> Option<T> {
        self.0.take()
    }
}

impl<T: Send + 'static> Drop for DropOnBlockingThread<T> {
    fn drop(&mut self) {
        if let (Some(value), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current()) {
            runtime.spawn_blocking(move || drop(value));
        }
    }
}

/// Returns the time for the ID of a new backup, in whole seconds. It is later than all `earlier` times even if the
/// clock has been set back, so that IDs are unique and sort by age.
fn next_time(now: Timestamp, earlier: impl IntoIterator<Item = Timestamp>) -> Timestamp {
    let now = Timestamp::from_second(now.as_second()).unwrap_or(now);
    let after = |time: Timestamp| time.checked_add(SignedDuration::from_secs(1)).ok();
    earlier.into_iter().filter_map(after).fold(now, Timestamp::max)
}

impl Driver {
    /// Returns the repository of backups, and the rules for which backups to keep.
    fn repository(&self) -> Result<(Repository, Retention), Error> {
        let settings = self.settings.backups.as_ref().ok_or(Error::NoBucket)?;
        Ok((Repository::new(settings)?, settings.retention))
    }

    /// Creates the volume `wanted` from a backup.
    pub(super) async fn restore(self: &Arc<Self>, wanted: Record, backup: BackupId) -> Result<Record, Error> {
        if backup.namespace != wanted.claim_ref.namespace {
            return Err(Error::OtherNamespace(Box::new(backup)));
        }
        let guard = self.locks.lock(vec![(wanted.kind, wanted.id.clone())]).await;
        let (kind, id) = (wanted.kind, wanted.id.clone());
        if let Some(existing) = self.blocking(move |driver| driver.existing(kind, &id)).await? {
            return Ok(existing);
        }
        let (repository, _) = self.repository()?;
        let About { format, bytes } = repository.about(&backup).await?;
        // Work out the record of the new volume, given the format and size of the backup.
        let record = plan(&wanted, Some((&Layout { format, ..Layout::default() }, bytes)))?;
        let start = move |driver: &Arc<Driver>| {
            // The amount of data in the backup is not known in advance.
            let content_bytes = 0;
            let draft = Draft::new(driver, record, content_bytes)?;
            Ok((draft.image(), DropOnBlockingThread(Some((draft, guard)))))
        };
        // The guard is dropped after the draft, so a cancelled restore holds the lock until the draft has been removed.
        let (image, mut draft_and_guard) = self.blocking(start).await?;
        let restored = repository.restore(&backup, &image).await;
        self.blocking(move |driver| {
            let (draft, _guard) = draft_and_guard.take().ok_or(Error::Closed)?;
            restored?;
            driver.commit(draft)
        })
        .await
    }

    /// Copies the claim's template and the cluster's UID from the spec into the volume's record, so that backups can
    /// include them. A spec from an earlier release lacks these fields, in which case the record keeps its values.
    pub async fn record_origin(self: &Arc<Self>, id: &str, spec: &Spec) {
        let Some(record) = self.record(Kind::Volume, id) else { return };
        // Ignore a spec that is older than the record, as it can be after the cluster was restored from a backup.
        if record.ownership().outranks(spec) {
            return;
        }
        let claim_template = spec.claim_template.clone().or_else(|| record.claim_template.clone());
        let cluster_uid = spec.cluster_uid.clone().or_else(|| record.cluster_uid.clone());
        if claim_template == record.claim_template && cluster_uid == record.cluster_uid {
            return;
        }
        let update = self.with_volume(id, move |driver, mut volume| {
            volume.record.claim_template = claim_template;
            volume.record.cluster_uid = cluster_uid;
            // If the disk is full, backups still get the new values from memory, and the next write saves them.
            driver.update_entry(&volume.record, |entry| entry.record = volume.record.clone());
            driver.save(&volume)
        });
        // The failure is only logged. Reporting it in the status would make the volume look unusable, although the only
        // change may be a label of its claim.
        if let Err(error) = update.await {
            warn!(id, "cannot record the volume's PVC: {error}");
        }
    }

    /// Updates [`Record::backup_label`] from the spec and the `metadata.generation` of the volume's LocalVolume. As in
    /// [`Self::record_origin`], a failure is only logged.
    pub async fn record_backup_label(self: &Arc<Self>, id: &str, spec: &Spec, object_generation: i64) {
        let Some(record) = self.record(Kind::Volume, id) else { return };
        let label = record.next_backup_label(spec, object_generation, Timestamp::now());
        if label == record.backup_label {
            return;
        }
        let update = self.with_volume(id, move |driver, mut volume| {
            volume.record.backup_label = label;
            driver.update_entry(&volume.record, |entry| entry.record = volume.record.clone());
            driver.save(&volume)
        });
        if let Err(error) = update.await {
            warn!(id, "cannot record the backup label of the volume's PVC: {error}");
        }
    }

    /// Deletes the expired backups of the volume whose last backup is `newest`, except for those that are `in_use`.
    pub async fn prune(&self, newest: &BackupId, in_use: &[BackupId]) -> Result<(), Error> {
        // Hold the lock so that no backup runs meanwhile. Pruning would delete the data that it has uploaded so far.
        let _guard = self.last_backup.lock().await;
        let (repository, retention) = self.repository()?;
        Ok(repository.prune(newest, retention, in_use).await?)
    }

    /// Takes a snapshot of a volume, and uploads and verifies it. Only one backup runs at a time.
    ///
    /// The outcome is stored in [`Record::backup`], even if it is a failure. `request` identifies the request for an
    /// unscheduled backup, and is stored only on success.
    pub async fn back_up(self: &Arc<Self>, id: &str, request: Option<String>) -> Result<BackupStatus, Error> {
        let mut last_attempt = self.last_backup.lock().await;
        let outcome = self.upload(id, &mut last_attempt).await;
        let outcome_to_store = outcome.as_ref().map(Clone::clone).map_err(ToString::to_string);
        let store_outcome = self.with_volume(id, move |driver, mut volume| {
            let status = &mut volume.record.backup;
            match outcome_to_store {
                Ok((backup, sent_bytes)) => {
                    let request = request.or(status.request.take());
                    *status = BackupStatus { last: Some(backup), sent_bytes, request, failure: None };
                }
                Err(failure) => status.failure = Some(failure),
            }
            // If the disk is full, the outcome is kept in memory only. After a restart, the worst result is
            // one unnecessary backup.
            if let Err(error) = driver.save(&volume) {
                warn!("{error}");
                driver.update_entry(&volume.record, |entry| entry.record.backup = volume.record.backup.clone());
            }
            Ok(volume.record.backup)
        });
        let status = store_outcome.await;
        let (backup, sent_bytes) = outcome?;
        info!(%backup, sent_bytes, "backed up a volume");
        status
    }

    /// Uploads a temporary snapshot of a volume. Returns the ID of the backup and the number of bytes sent.
    async fn upload(self: &Arc<Self>, id: &str, last_attempt: &mut Option<BackupId>) -> Result<(BackupId, u64), Error> {
        let (repository, _) = self.repository()?;
        // Check the repository first, because taking the snapshot briefly blocks the volume's writes.
        repository.check_writable()?;
        // A failed attempt is not recorded in `backup.last`, but its ID must not be used again either.
        let attempt = last_attempt.as_ref().filter(|attempt| attempt.volume == id).map(|attempt| attempt.time);
        let take_snapshot = self.with_volume(id, move |driver, volume| {
            let Record { id, claim_ref, layout, bytes, backup, .. } = &volume.record;
            let index = volume.dir.join(INDEX_FILE);
            // An attempt whose outcome a crash has kept out of the record has still left its index.
            let is_first = backup.last.is_none() && matches!(index.try_exists(), Ok(false));
            if layout.format == Format::Directory {
                return Err(Error::Directory);
            }
            let backup = BackupId {
                node: driver.node.clone(),
                namespace: claim_ref.namespace.clone(),
                claim: claim_ref.name.clone(),
                volume: id.clone(),
                time: next_time(Timestamp::now(), backup.last.iter().map(|last| last.time).chain(attempt)),
            };
            // The ID does not parse if the volume has no claim, because its namespace and claim name are then empty.
            backup.to_string().parse::<BackupId>().map_err(|_| Error::NoClaim(id.clone()))?;
            let (draft, space) = temporary::snapshot(driver, &volume)?;
            let about = About { format: layout.format, bytes: *bytes };
            let origin = driver.origin(&volume.record);
            Ok((backup, about, origin, draft.image(), index, is_first, space, DropOnBlockingThread(Some(draft))))
        });
        let (backup, about, origin, image, index, is_first, space, mut snapshot) = take_snapshot.await?;
        *last_attempt = Some(backup.clone());
        let send = async {
            if is_first {
                repository.check_has_no_backups(&backup).await?;
            }
            repository.back_up(&backup, &about, &origin, &image, &index).await
        };
        // The upload is cancelled before the snapshot is dropped, so it cannot mistake the truncated file for data.
        let sent_bytes = tokio::select! {
            sent = send => sent.map_err(Error::from),
            error = space.until_failure(self) => Err(error),
        };
        tokio::task::spawn_blocking(move || drop(snapshot.take())).await?;
        Ok((backup, sent_bytes?))
    }

    fn origin(&self, record: &Record) -> Origin {
        let cluster = match &record.cluster_uid {
            Some(uid) => cluster_id(&self.settings.cluster_name, uid),
            // The control plane still runs an earlier release.
            None => UNKNOWN_CLUSTER.to_owned(),
        };
        Origin { cluster, claim: record.claim_template.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_backup_is_later_than_all_earlier_times() {
        // `now` is in milliseconds, and the other times are in seconds. In the second row, the current second is taken
        // already. In the last row, the clock has been set back.
        for (now, earlier, expected) in [(10_900, vec![], 10), (10_900, vec![3, 10], 11), (10_000, vec![20], 21)] {
            let earlier = earlier.into_iter().map(|second| Timestamp::from_second(second).unwrap());
            let found = next_time(Timestamp::from_millisecond(now).unwrap(), earlier);
            assert_eq!(found, Timestamp::from_second(expected).unwrap());
        }
    }
}
