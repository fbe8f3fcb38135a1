//! The directory of the driver on one disk, which is called a store.
//!
//! A store has a directory for each volume in `localvolumes/`, and one for each snapshot in `localsnapshots/`. Anything
//! that is unfinished or half deleted is in `work/` instead. A single rename thus makes a volume appear or vanish, and
//! `work/` can simply be emptied after a crash. The directory of a volume or snapshot contains its *record*, a JSON
//! file that describes it. Deleted volumes wait in `trash/`. The functions of this module do blocking I/O.

#![expect(clippy::disallowed_methods, reason = "the driver runs its steps on blocking threads")]

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, DirEntryExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use daemon::fs::{WriteOptions, sync_parent, write_atomic};
use disk_layout::quota::PROJECT;
use nix::sys::statfs::{XFS_SUPER_MAGIC, statfs};
use nix::sys::statvfs::{Statvfs, statvfs};
use parking_lot::{Mutex, ReentrantMutex};
use storage_api::{DATA, Kind, RECORD_FILE, Record, TRASH};
use tracing::warn;

use super::device::Device;
use super::error::{At as _, Error};
use super::{Deleted, image};

const WORK: &str = "work";
/// The depth down to which [`remove`] recurses. Even with names of 255 bytes, such a path is shorter than `PATH_MAX`.
const MAX_DEPTH: usize = 8;

pub struct Store {
    /// The name of the disk: [`DATA`] for the system disk's data partition, or the name of a user volume, which is an
    /// entry of `machine.volumes`.
    pub name: String,
    directory: PathBuf,
    /// True if the driver has loaded the records of the file system that is mounted now.
    pub is_loaded: Mutex<bool>,
    /// Held from measuring the free space until it is reserved, so that two volumes cannot both get the same space.
    /// It is reentrant, because admitting a volume can empty the trash, which adjusts the quota under this lock.
    pub admission: ReentrantMutex<()>,
    is_xfs: AtomicBool,
    has_quota: AtomicBool,
}

impl Store {
    pub fn new(root: &Path, name: &str) -> Store {
        let directory = root.join(storage_api::directory(name));
        Store {
            name: name.to_owned(),
            directory,
            is_loaded: Mutex::new(false),
            admission: ReentrantMutex::new(()),
            is_xfs: AtomicBool::new(false),
            has_quota: AtomicBool::new(false),
        }
    }

    /// Returns an existing directory on the disk, for `statfs`. For a user volume this is the mount point, because the
    /// store's directory is created only with the first volume on that disk.
    pub fn base_dir(&self) -> &Path {
        match self.directory.parent() {
            Some(mount_point) if self.name != DATA => mount_point,
            _ => &self.directory,
        }
    }

    pub fn is_mounted(&self) -> Result<bool, Error> {
        Ok(self.name == DATA || linux::mount::is_mount_point(self.base_dir())?)
    }

    /// Returns true if the disk has XFS, on which files can share blocks.
    pub fn is_xfs(&self) -> bool {
        self.is_xfs.load(Ordering::Relaxed)
    }

    /// Returns true if a project quota limits what pods can take of the disk; see [`super::quota`].
    pub fn has_quota(&self) -> bool {
        self.has_quota.load(Ordering::Relaxed)
    }

    /// Returns the size and the free space of the whole file system, regardless of any quota.
    pub fn statistics(&self) -> Result<Statvfs, Error> {
        // Under a project quota, statvfs(3) reports the quota's size. `load` has exempted the trash from that.
        let path = if self.has_quota() { self.directory.join(TRASH) } else { self.base_dir().to_owned() };
        statvfs(&path).at(&path)
    }

    pub fn dir(&self, kind: Kind, id: &str) -> PathBuf {
        self.directory.join(kind.plural()).join(id)
    }

    pub fn trash_dir(&self, id: &str) -> PathBuf {
        self.directory.join(TRASH).join(id)
    }

    /// Reads the records of the deleted volumes.
    pub fn load_trash(&self) -> Result<Vec<Deleted>, Error> {
        let mut trash = Vec::new();
        for dir in list(&self.directory.join(TRASH))? {
            let time = fs::metadata(&dir).and_then(|metadata| metadata.modified()).at(&dir)?;
            // A volume with a damaged record cannot be brought back, but must still expire.
            let id = dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let mut record = Record { id, ..read(&dir).unwrap_or_default() };
            record.layout.disk.clone_from(&self.name);
            trash.push(Deleted { record, time, allocated_bytes: None });
        }
        Ok(trash)
    }

    /// Removes what a crash has left in `work/`, and reads all records.
    pub fn load(&self) -> Result<Vec<Record>, Error> {
        if self.name == DATA {
            self.create_directories()?;
        }
        let file_system = statfs(self.base_dir()).at(self.base_dir())?.filesystem_type();
        self.is_xfs.store(file_system == XFS_SUPER_MAGIC, Ordering::Relaxed);
        let has_quota =
            self.name == DATA && self.is_xfs() && linux::quota::used_bytes(self.base_dir(), PROJECT).is_ok();
        if has_quota {
            // For a directory with the XFS project inheritance flag, statvfs(3) reports the quota instead of the whole
            // file system. `statistics` therefore needs a directory without that flag. The trash directory is suitable,
            // because nothing is ever created directly in it, only renamed into it.
            linux::quota::stop_inheriting(&self.directory.join(TRASH))?;
        }
        self.has_quota.store(has_quota, Ordering::Relaxed);
        for leftover in list(&self.directory.join(WORK))? {
            // Dropping a `WorkDir` removes the directory.
            drop(WorkDir(leftover));
        }
        let mut records = Vec::new();
        for kind in Kind::ALL {
            for dir in list(&self.directory.join(kind.plural()))? {
                match read(&dir) {
                    Ok(record) if dir == self.dir(record.kind, &record.id) => records.push(record),
                    Ok(_) => warn!("{} has the record of something else", dir.display()),
                    Err(error) => warn!("{error}"),
                }
            }
        }
        // The disk may have had another name in `machine.volumes` when the record was written.
        for record in &mut records {
            record.layout.disk.clone_from(&self.name);
        }
        Ok(records)
    }

    /// Creates an empty directory in `work/`.
    pub fn work(&self) -> Result<WorkDir, Error> {
        self.create_directories()?;
        let work = self.unused_work_dir();
        DirBuilder::new().mode(0o700).create(&work.0).at(&work.0)?;
        Ok(work)
    }

    /// Moves a directory to `work/`. Dropping the result removes the directory. This works even if the disk is full.
    pub fn discard(&self, dir: &Path) -> Result<WorkDir, Error> {
        self.create_directories()?;
        let work = self.unused_work_dir();
        fs::rename(dir, &work.0).at(dir)?;
        Ok(work)
    }

    /// Picks an unused path in `work/`, without creating the directory.
    fn unused_work_dir(&self) -> WorkDir {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        let (now, serial) = (jiff::Timestamp::now().as_microsecond(), SERIAL.fetch_add(1, Ordering::Relaxed));
        WorkDir(self.directory.join(WORK).join(format!("{now}-{serial}")))
    }

    /// Creates the directories of the store. They must be closed to other users, because the root of each volume is
    /// world-writable.
    pub fn create_directories(&self) -> Result<(), Error> {
        let dirs = [WORK, TRASH, Kind::Volume.plural(), Kind::Snapshot.plural()].map(|name| self.directory.join(name));
        if self.name == DATA
            && let Some(parent) = self.directory.parent()
        {
            fs::create_dir_all(parent).at(parent)?;
        }
        for path in [&self.directory].into_iter().chain(&dirs) {
            match DirBuilder::new().mode(0o700).create(path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => created.and_then(|()| sync_parent(path)).at(path)?,
            }
        }
        Ok(())
    }
}

/// A directory in `work/`. The destructor removes the directory, unless it has been renamed, and thus does blocking
/// I/O.
pub struct WorkDir(PathBuf);

impl WorkDir {
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Truncates the image, which frees its space at once. XFS would free the blocks of a removed file only later, and
    /// ext4 at its next commit. An image that still backs a loop device is left alone.
    pub fn free_image(&self) {
        let path = self.0.join(image::FILE);
        if Device::of(&path).is_ok_and(|devices| devices.is_empty()) {
            let image = File::options().write(true).open(path);
            let _ = image.and_then(|file| file.set_len(0).and_then(|()| file.sync_all()));
        }
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        let mut trees = vec![self.0.clone()];
        while let Some(tree) = trees.pop() {
            match remove(&tree, 0, &self.0, &mut trees) {
                Err(error) if error.kind() != ErrorKind::NotFound => warn!("cannot remove {}: {error}", tree.display()),
                _ => {}
            }
        }
    }
}

/// Removes a directory tree. A pod can nest directories deeper than any stack or path allows. Directories deeper than
/// [`MAX_DEPTH`] are therefore renamed to siblings of `top`, and added to `moved` for the caller to remove next.
fn remove(directory: &Path, depth: usize, top: &Path, moved: &mut Vec<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            fs::remove_file(entry.path())?;
        } else if depth < MAX_DEPTH {
            remove(&entry.path(), depth + 1, top, moved)?;
        } else {
            let sibling = top.with_file_name(format!("deep-{}", entry.ino()));
            fs::rename(entry.path(), &sibling)?;
            moved.push(sibling);
        }
    }
    fs::remove_dir(directory)
}

fn list(directory: &Path) -> Result<Vec<PathBuf>, Error> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()).at(directory),
    }
}

fn read(dir: &Path) -> Result<Record, Error> {
    let path = dir.join(RECORD_FILE);
    serde_json::from_slice(&fs::read(&path).at(&path)?).at(&path)
}

/// Writes a record so that it survives a power cut.
pub fn save(dir: &Path, record: &Record) -> Result<(), Error> {
    let path = dir.join(RECORD_FILE);
    write_atomic(&path, &serde_json::to_vec(record).at(&path)?, WriteOptions::PRIVATE.durable()).at(&path)
}
