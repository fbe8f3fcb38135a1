//! A draft is a volume or snapshot that is being created in the `work/` directory of its disk. Its space is reserved
//! from the start. Committing it renames it into place, and dropping it without a commit removes it. The functions of
//! this module do blocking I/O.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::Arc;

use storage_api::{Format, Kind, Record};

use super::capacity::{Image, Lifetime, Reservation};
use super::error::{At as _, Error};
use super::store::{self, WorkDir};
use super::volume::{DATA_DIR, Volume};
use super::{Driver, Entry, MAX_RECORDS, fault, image, quota};

/// An unfinished volume or snapshot. Its destructor does blocking I/O, so async code must not drop it.
pub struct Draft {
    driver: Arc<Driver>,
    pub record: Record,
    /// The image file. For a directory volume it is empty and has been unlinked.
    pub file: Arc<File>,
    work: WorkDir,
    is_committed: bool,
}

impl Draft {
    /// Reserves the size of `record`. A sparse image reserves only `content_bytes`, the amount of data with which it
    /// starts.
    pub fn new(driver: &Arc<Driver>, record: Record, content_bytes: u64) -> Result<Draft, Error> {
        Draft::with_lifetime(driver, record, content_bytes, Lifetime::Permanent)
    }

    /// Like [`Draft::new`], but can also create a temporary image, which exists only during a backup or a copy.
    pub fn with_lifetime(
        driver: &Arc<Driver>,
        record: Record,
        content_bytes: u64,
        lifetime: Lifetime,
    ) -> Result<Draft, Error> {
        let store = driver.store(&record.layout.disk)?;
        // The image file does not exist yet. It is added to the reservation below.
        let mut reservation = Reservation { lifetime, ..Reservation::of(&record, Image::None) };
        reservation.bytes = reservation.bytes.max(content_bytes);
        // The admission lock lets only one draft at a time check the disk's free space and reserve from it.
        let _admission = store.admission.lock();
        driver.admit(store, reservation.bytes, lifetime)?;
        let work = store.work()?;
        let path = work.path().join(image::FILE);
        let file = Arc::new(File::options().read(true).write(true).create_new(true).mode(0o600).open(&path).at(&path)?);
        let draft = Draft { driver: Arc::clone(driver), record, file, work, is_committed: false };
        let is_copy = reservation.is_copy;
        // The disk's project quota limits the writes of pods. If the image does not count against that quota, the limit
        // is lowered by the image's reservation instead.
        if reservation.is_exempt() {
            quota::exempt(store, &path)?;
            quota::lower_limit(store, reservation.bytes)?;
        }
        {
            let mut state = driver.state.lock();
            if lifetime == Lifetime::Permanent && state.entries.len() + state.drafts.len() >= MAX_RECORDS {
                // Unlock first, because returning drops `draft`, whose destructor takes the same lock.
                drop(state);
                return Err(Error::TooMany(driver.node.clone()));
            }
            let reservation = Reservation { image: Image::Open(Arc::clone(&draft.file)), ..reservation };
            state.drafts.insert(draft.work.path().to_owned(), reservation);
        }
        // The blocks are allocated under the admission lock. A concurrent measurement of the free space could otherwise
        // count both the reservation and the blocks. A copy is the exception: it is grown later, once its data has been
        // copied.
        if !is_copy {
            draft.grow()?;
        }
        // Each `fault::point` marks a place at which tests can inject a fault.
        fault::point("draft started");
        Ok(draft)
    }

    pub fn image(&self) -> PathBuf {
        self.work.path().join(image::FILE)
    }

    /// Gives the image its full size, or creates the data directory of a directory volume. A copy needs this too,
    /// because it has holes where its source had reserved but unwritten blocks.
    pub fn grow(&self) -> Result<(), Error> {
        let Record { kind, layout, bytes, .. } = &self.record;
        if layout.format == Format::Directory {
            let data = self.work.path().join(DATA_DIR);
            fs::remove_file(self.image()).and_then(|()| fs::create_dir(&data)).at(&data)?;
            // A pod may run as any user.
            return fs::set_permissions(&data, Permissions::from_mode(0o777)).at(&data);
        }
        // A snapshot is never written, so its holes need no blocks.
        let is_reserved = *kind == Kind::Volume && layout.is_reserved();
        image::grow(&self.file, *bytes, is_reserved).at(&self.image())
    }

    /// Makes the draft durable, and moves it to its final place.
    pub fn commit(mut self) -> Result<Record, Error> {
        let (driver, record) = (Arc::clone(&self.driver), self.record.clone());
        self.file.sync_all().at(&self.image())?;
        image::drop_page_cache(&self.file);
        store::save(self.work.path(), &record)?;
        fault::point("draft complete");
        let dir = driver.store(&record.layout.disk)?.dir(record.kind, &record.id);
        fs::rename(self.work.path(), &dir).at(&dir)?;
        fault::point("draft renamed");
        // The volume must not be reported as created before the rename is durable.
        if let Err(error) = daemon::fs::sync_parent(&dir) {
            if fs::rename(&dir, self.work.path()).is_err() {
                // The rename cannot be undone, so the image stays in its final place and `drop` must not truncate it.
                self.is_committed = true;
            }
            return Err(error).at(&dir);
        }
        self.is_committed = true;
        let mut state = driver.state.lock();
        state.drafts.remove(self.work.path());
        state.entries.insert((record.kind, record.id.clone()), Entry { record: record.clone(), is_staged: false });
        Ok(record)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_committed {
            // Truncating frees the space at once. XFS would free the blocks of a removed file only later.
            let _ = self.file.set_len(0);
            let store = self.driver.store(&self.record.layout.disk);
            // An update of the quota that is under way has measured the draft's blocks, and must still find the draft.
            let _admission = store.as_ref().map(|store| store.admission.lock());
            self.driver.state.lock().drafts.remove(self.work.path());
            // Raise the quota to return the draft's space to pods. If this fails, the next measurement of the disk
            // updates the quota.
            if let Ok(store) = &store {
                let _ = self.driver.update_quota(store);
            }
        }
    }
}

/// Returns the amount of data in an image, which is the space that a sparse copy of it needs.
pub fn written_bytes(volume: &Volume) -> Result<u64, Error> {
    let path = volume.image();
    File::open(&path).and_then(|file| image::sum(&file, |extent| !extent.is_unwritten)).at(&path)
}
