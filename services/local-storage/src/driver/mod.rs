//! The volumes and snapshots on the disks of this node.
//!
//! A volume is an image file on a loop device, or a plain directory. The disks, the list of mounts and /sys are the
//! truth, and memory only has a copy of the records, so the process may be killed between any two steps. Calls on one
//! ID take turns. Each runs on a blocking thread, to its end even if its future is dropped.
//!
//! Start reading at [`create`], then [`mounts`] and [`capacity`].

mod backup;
mod capacity;
mod create;
mod device;
mod draft;
mod error;
mod fault;
mod image;
mod incremental_clone;
mod locks;
mod mounts;
mod options;
mod store;
#[cfg(test)]
pub mod testing;
#[cfg(test)]
mod tests;
mod volume;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use storage_api::{BackupId, ClaimRef, DATA, Disk, Kind, RECORD_FILE, Record, Settings};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tracing::warn;

use capacity::Reservation;
pub use create::plan;
use error::At as _;
pub use error::Error;
use locks::{Key, Locks};
pub use mounts::{Access, Statistics};
use store::Store;
use volume::{Freezer, Volume};

const MAX_RECORDS: usize = 2000;
/// Steps that can take minutes get only some of the runtime's blocking threads.
const MAX_SLOW_STEPS: usize = 4;

pub struct Driver {
    node: String,
    settings: Settings,
    /// DATA comes first.
    stores: Vec<Store>,
    state: Mutex<State>,
    locks: Arc<Locks>,
    slow_steps: Arc<Semaphore>,
    freezer: Freezer,
    /// The latest attempt. Locked while one runs.
    last_backup: tokio::sync::Mutex<Option<BackupId>>,
    changes: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Entry>,
    /// By their folders.
    drafts: BTreeMap<PathBuf, Reservation>,
}

struct Entry {
    record: Record,
    is_staged: bool,
}

/// An ID becomes the name of a folder.
pub fn check_id(id: &str) -> Result<(), Error> {
    let is_valid = id.starts_with(|first: char| first.is_ascii_alphanumeric())
        && id.len() <= 253
        && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    if is_valid { Ok(()) } else { Err(Error::InvalidId(id.to_owned())) }
}

impl Driver {
    /// Loads the records, thaws everything, and clears what a crash has left. `root` is `/` on a machine.
    pub async fn open(root: &Path, node: &str, settings: Settings) -> Result<Arc<Driver>, Error> {
        let root = root.canonicalize().at(root)?;
        let disks = [DATA].into_iter().chain(settings.user_volumes.iter().map(String::as_str));
        let driver = Arc::new(Driver {
            node: node.to_owned(),
            stores: disks.map(|name| Store::new(&root, name)).collect(),
            settings,
            state: Mutex::default(),
            locks: Arc::default(),
            slow_steps: Arc::new(Semaphore::new(MAX_SLOW_STEPS)),
            freezer: Freezer::default(),
            last_backup: tokio::sync::Mutex::default(),
            changes: watch::Sender::new(()),
        });
        let load = |driver: &Arc<Driver>| {
            for store in &driver.stores {
                if let Err(error) = driver.refresh(store) {
                    warn!("{error}");
                }
            }
            device::remove_unused();
            Ok(())
        };
        driver.blocking(load).await?;
        Ok(driver)
    }

    pub fn record(&self, kind: Kind, id: &str) -> Option<Record> {
        self.state.lock().entries.get(&(kind, id.to_owned())).map(|entry| entry.record.clone())
    }

    /// Returns all records of a kind, by ID. Those of a disk that has gone missing stay.
    pub fn records(&self, kind: Kind) -> Vec<Record> {
        let state = self.state.lock();
        state.entries.values().map(|entry| &entry.record).filter(|record| record.kind == kind).cloned().collect()
    }

    /// Like [`Self::record`], but says why there is none: the code is `NotFound` only if no disk can have it.
    pub async fn find(self: &Arc<Self>, kind: Kind, id: &str) -> Result<Record, Error> {
        let id = id.to_owned();
        self.blocking(move |driver| Ok(driver.volume(kind, &id)?.record)).await
    }

    /// Returns true if the volume is staged.
    pub fn is_in_use(&self, id: &str) -> bool {
        self.state.lock().entries.get(&(Kind::Volume, id.to_owned())).is_some_and(|entry| entry.is_staged)
    }

    /// Measures the disks. Also loads the records of those that have been mounted since the last look.
    pub async fn disks(self: &Arc<Self>) -> Vec<Disk> {
        let describe = |driver: &Arc<Driver>| {
            device::remove_unused();
            Ok(driver.stores.iter().map(|store| driver.describe(store)).collect())
        };
        self.blocking(describe).await.unwrap_or_else(|error| {
            let failed =
                |store: &Store| Disk { name: store.name.clone(), failure: Some(error.to_string()), ..Disk::default() };
            self.stores.iter().map(failed).collect()
        })
    }

    /// Fires when something is created, expanded, deleted, staged or unstaged, and when a disk comes or goes.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Sets what an owner may change, so that it survives a power cut. Staging and publishing refuse what is `sealed`.
    pub async fn update(self: &Arc<Self>, kind: Kind, id: &str, claim: &ClaimRef, sealed: bool) -> Result<(), Error> {
        let (id, claim_ref) = (id.to_owned(), claim.clone());
        self.locked(vec![(kind, id.clone())], move |driver| {
            let Volume { record, dir } = driver.volume(kind, &id)?;
            let changed = Volume { record: Record { claim_ref, sealed, ..record.clone() }, dir };
            if changed.record == record { Ok(()) } else { driver.save(&changed) }
        })
        .await
    }

    /// Ends all copies, and leaves nothing frozen.
    pub async fn close(self: &Arc<Self>) {
        let driver = Arc::clone(self);
        let thaw = move || {
            driver.freezer.close();
            for record in driver.records(Kind::Volume).into_iter().filter(|record| driver.is_in_use(&record.id)) {
                if let Err(error) = driver.volume(Kind::Volume, &record.id).and_then(|volume| volume.thaw()) {
                    warn!("{error}");
                }
            }
        };
        // A panic has been logged.
        let _ = tokio::task::spawn_blocking(thaw).await;
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        step: impl FnOnce(&Arc<Driver>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let driver = Arc::clone(self);
        tokio::task::spawn_blocking(move || step(&driver)).await?
    }

    async fn locked<T: Send + 'static>(
        self: &Arc<Self>,
        keys: Vec<Key>,
        step: impl FnOnce(&Arc<Driver>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let guard = self.locks.lock(keys).await;
        self.blocking(move |driver| {
            let _guard = guard;
            step(driver)
        })
        .await
    }

    async fn with_volume<T: Send + 'static>(
        self: &Arc<Self>,
        id: &str,
        step: impl FnOnce(&Arc<Driver>, Volume) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let id = id.to_owned();
        self.locked(vec![(Kind::Volume, id.clone())], move |driver| step(driver, driver.volume(Kind::Volume, &id)?))
            .await
    }

    /// Waits until fewer than [`MAX_SLOW_STEPS`] slow steps are running.
    async fn slow_step_permit(&self) -> Result<OwnedSemaphorePermit, Error> {
        Arc::clone(&self.slow_steps).acquire_owned().await.map_err(|_| Error::Closed)
    }

    fn notify(&self) {
        self.changes.send_replace(());
    }

    fn is_xfs(&self, disk: &str) -> bool {
        self.stores.iter().any(|store| store.name == disk && store.is_xfs())
    }

    /// Returns a disk that is mounted and loaded.
    fn store(&self, disk: &str) -> Result<&Store, Error> {
        let store = self.stores.iter().find(|store| store.name == disk);
        let store = store.ok_or_else(|| Error::NoDisk { node: self.node.clone(), disk: disk.to_owned() })?;
        self.refresh(store)?;
        Ok(store)
    }

    fn refresh(&self, store: &Store) -> Result<(), Error> {
        let mut is_loaded = store.is_loaded.lock();
        if !store.is_mounted()? {
            if std::mem::take(&mut *is_loaded) {
                self.notify();
            }
            return Err(Error::NotMounted(store.name.clone()));
        }
        if !*is_loaded {
            let entries: Vec<Entry> = store.load()?.into_iter().map(|record| recover(store, record)).collect();
            let mut state = self.state.lock();
            state.entries.retain(|_, entry| entry.record.layout.disk != store.name);
            for entry in entries {
                let kept = &state.entries.entry((entry.record.kind, entry.record.id.clone())).or_insert(entry).record;
                if kept.layout.disk != store.name {
                    warn!("ignoring {} on disk {}, since disk {} has it too", kept.id, store.name, kept.layout.disk);
                }
            }
            *is_loaded = true;
            self.notify();
        }
        Ok(())
    }

    /// Looks for something on the disks that are there. What cannot be read must not be made a second time.
    fn existing(&self, kind: Kind, id: &str) -> Result<Option<Record>, Error> {
        let mounted: Vec<&Store> = self.stores.iter().filter(|store| self.refresh(store).is_ok()).collect();
        let record = self.record(kind, id);
        if record.is_none() && check_id(id).is_ok() {
            for store in mounted {
                let dir = store.dir(kind, id);
                if dir.exists() {
                    return Err(Error::Damaged(dir.join(RECORD_FILE)));
                }
            }
        }
        Ok(record)
    }

    /// Finds a volume or snapshot. The error is `NotFound` only if every disk that might hold it is mounted. Blocks.
    fn volume(&self, kind: Kind, id: &str) -> Result<Volume, Error> {
        let known = match self.record(kind, id) {
            Some(record) => Some(record),
            None => self.existing(kind, id)?,
        };
        let candidates =
            self.stores.iter().filter(|store| known.as_ref().is_none_or(|known| known.layout.disk == store.name));
        for store in candidates {
            if let Err(reason) = self.refresh(store) {
                return Err(Error::Unreachable {
                    id: id.to_owned(),
                    disk: store.name.clone(),
                    reason: Box::new(reason),
                });
            }
            // The refresh may have loaded the disk's records again.
            if let Some(record) = self.record(kind, id).filter(|record| record.layout.disk == store.name) {
                return Ok(Volume { record, dir: store.dir(kind, id) });
            }
        }
        Err(Error::NotFound { node: self.node.clone(), kind, id: id.to_owned() })
    }

    fn save(&self, volume: &Volume) -> Result<(), Error> {
        store::save(&volume.dir, &volume.record)?;
        self.update_entry(&volume.record, |entry| entry.record = volume.record.clone());
        Ok(())
    }

    fn update_entry(&self, record: &Record, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = self.state.lock().entries.get_mut(&(record.kind, record.id.clone())) {
            change(entry);
        }
    }
}

/// Completes what a crash may have interrupted: a freeze, or an expansion, of which the image's length is the truth.
fn recover(store: &Store, record: Record) -> Entry {
    let mut volume = Volume { dir: store.dir(record.kind, &record.id), record };
    let length = volume.image().metadata().map_or(0, |image| image.len());
    if length > volume.record.bytes {
        volume.record.bytes = length;
        if let Err(error) = finish_expansion(&volume) {
            warn!("{error}");
        }
    }
    let is_staged = volume.record.kind == Kind::Volume
        && volume.thaw().unwrap_or_else(|error| {
            warn!("{error}");
            volume.usage().is_ok_and(|usage| volume.is_staged(&usage))
        });
    Entry { record: volume.record, is_staged }
}

/// Tells the loop devices of an image that has grown about its new size, and saves the record.
fn finish_expansion(volume: &Volume) -> Result<(), Error> {
    for device in volume.usage()?.devices {
        linux::loopdev::set_capacity(&device.path)?;
    }
    store::save(&volume.dir, &volume.record)
}
