//! The folders on one disk. Whatever is unfinished or half deleted lies in `work/`, so that one rename makes a volume
//! appear or vanish, and a start can clear that folder without thinking.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, DirEntryExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use daemon::fs::{WriteOptions, sync_parent, write_atomic};
use nix::sys::statfs::{XFS_SUPER_MAGIC, statfs};
use parking_lot::Mutex;
use storage_api::{DATA, Kind, RECORD_FILE, Record};
use tracing::warn;

use super::error::{At as _, Error};

const WORK: &str = "work";
/// Names of 255 bytes at this depth still make a path that the kernel accepts.
const MAX_DEPTH: usize = 8;

pub struct Store {
    pub name: String,
    directory: PathBuf,
    /// Whether the driver has the records of what is mounted now.
    pub is_loaded: Mutex<bool>,
    /// Held from measuring the room to taking it.
    pub admission: Mutex<()>,
    is_xfs: AtomicBool,
}

impl Store {
    pub fn new(root: &Path, name: &str) -> Store {
        let directory = root.join(storage_api::directory(name));
        Store {
            name: name.to_owned(),
            directory,
            is_loaded: Mutex::new(false),
            admission: Mutex::new(()),
            is_xfs: AtomicBool::new(false),
        }
    }

    /// Returns a directory that tells the disk's size. A user volume may serve other ends, and gets no folder of ours
    /// before its first volume.
    pub fn base_dir(&self) -> &Path {
        match self.directory.parent() {
            Some(mount_point) if self.name != DATA => mount_point,
            _ => &self.directory,
        }
    }

    pub fn is_mounted(&self) -> Result<bool, Error> {
        Ok(self.name == DATA || linux::mount::is_mount_point(self.base_dir())?)
    }

    /// Returns true if files on it may share blocks.
    pub fn is_xfs(&self) -> bool {
        self.is_xfs.load(Ordering::Relaxed)
    }

    pub fn dir(&self, kind: Kind, id: &str) -> PathBuf {
        self.directory.join(kind.plural()).join(id)
    }

    /// Clears what a crash has left, and reads the records.
    pub fn load(&self) -> Result<Vec<Record>, Error> {
        if self.name == DATA {
            self.create_directories()?;
        }
        let kind = statfs(self.base_dir()).at(self.base_dir())?.filesystem_type();
        self.is_xfs.store(kind == XFS_SUPER_MAGIC, Ordering::Relaxed);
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
        // The disk may have had another name.
        for record in &mut records {
            record.layout.disk.clone_from(&self.name);
        }
        Ok(records)
    }

    /// Makes an empty folder in `work/`.
    pub fn work(&self) -> Result<WorkDir, Error> {
        self.create_directories()?;
        let work = self.work_name();
        DirBuilder::new().mode(0o700).create(&work.0).at(&work.0)?;
        Ok(work)
    }

    /// Moves a folder to `work/`, for good. That needs no room on the disk.
    pub fn discard(&self, dir: &Path) -> Result<WorkDir, Error> {
        self.create_directories()?;
        let work = self.work_name();
        fs::rename(dir, &work.0).at(dir)?;
        Ok(work)
    }

    fn work_name(&self) -> WorkDir {
        static SERIAL: AtomicU64 = AtomicU64::new(0);
        let (now, serial) = (jiff::Timestamp::now().as_microsecond(), SERIAL.fetch_add(1, Ordering::Relaxed));
        WorkDir(self.directory.join(WORK).join(format!("{now}-{serial}")))
    }

    /// They are closed to other users, since the roots of volumes are open to all.
    fn create_directories(&self) -> Result<(), Error> {
        let dirs = [WORK, Kind::Volume.plural(), Kind::Snapshot.plural()].map(|name| self.directory.join(name));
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

/// A folder that is removed when this is dropped, unless it has been renamed. Dropping blocks.
pub struct WorkDir(PathBuf);

impl WorkDir {
    pub fn path(&self) -> &Path {
        &self.0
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

/// Removes a directory. A pod can nest them deeper than any stack, so those below [`MAX_DEPTH`] become siblings of
/// `top` and are added to `moved`.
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
