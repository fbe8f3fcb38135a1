//! Spare log files. Filling a file with zeros while records are written would delay them by milliseconds per megabyte,
//! so the next file is prepared on another thread.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use parking_lot::Mutex;

use super::ZEROS;

/// Name of the spare file. It is not that of a log file, so it is ignored at start and overwritten by the next one.
const NAME: &str = "spare";

/// Hands the spare file over from the preparing thread.
#[derive(Clone, Debug, Default)]
pub(super) struct Spare(Arc<Mutex<State>>);

#[derive(Debug, Default)]
enum State {
    #[default]
    None,
    Preallocation,
    Ready(File),
}

/// Preparation of a spare file, to be run on a thread that may wait for the disk.
#[derive(Debug)]
pub struct Preallocation {
    dir: PathBuf,
    bytes: usize,
    spare: Spare,
}

impl Spare {
    /// Returns a preparation, unless a spare file exists or is being prepared.
    pub(super) fn preallocation(&self, dir: &Path, bytes: usize) -> Option<Preallocation> {
        let mut state = self.0.lock();
        if !matches!(*state, State::None) {
            return None;
        }
        *state = State::Preallocation;
        Some(Preallocation { dir: dir.to_owned(), bytes, spare: self.clone() })
    }

    /// Renames the spare file to `path`, if it is ready.
    pub(super) fn take(&self, dir: &Path, path: &Path) -> io::Result<Option<File>> {
        let mut state = self.0.lock();
        match std::mem::take(&mut *state) {
            State::Ready(file) => {
                fs::rename(dir.join(NAME), path)?;
                Ok(Some(file))
            }
            other => {
                *state = other;
                Ok(None)
            }
        }
    }
}

impl Preallocation {
    /// Creates the file. A failure is not reported: the next file is then created when it is needed, and fails with the
    /// same reason.
    pub fn make(self) {
        match self.file() {
            Ok(file) => *self.spare.0.lock() = State::Ready(file),
            Err(error) => {
                tracing::debug!(%error, "cannot preallocate a WAL file");
                // An incomplete file is useless and takes space that the log may need. It may not exist.
                let _ = fs::remove_file(self.dir.join(NAME));
            }
        }
    }

    fn file(&self) -> io::Result<File> {
        let file = create(&self.dir.join(NAME), self.bytes)?;
        let zeros = vec![0; ZEROS.min(self.bytes)];
        for offset in (0..self.bytes).step_by(zeros.len()) {
            file.write_all_at(&zeros[..zeros.len().min(self.bytes - offset)], offset as u64)?;
        }
        file.sync_data()?;
        Ok(file)
    }
}

/// After a failure a new preparation can be started.
impl Drop for Preallocation {
    fn drop(&mut self) {
        let mut state = self.spare.0.lock();
        if matches!(*state, State::Preallocation) {
            *state = State::None;
        }
    }
}

/// Creates an empty file and reserves its space on disk. Operations that free space (deletes, lease expiry) are logged
/// too, and must not fail on a full disk.
pub(super) fn create(path: &Path, bytes: usize) -> io::Result<File> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
    let length = i64::try_from(bytes.next_multiple_of(ZEROS)).unwrap_or(i64::MAX);
    match fallocate(&file, FallocateFlags::FALLOC_FL_KEEP_SIZE, 0, length) {
        // The file system does not support reservations.
        Ok(()) | Err(Errno::EOPNOTSUPP) => Ok(file),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_preallocation_is_retried() {
        let dir = tempfile::tempdir().unwrap();
        let spare = Spare::default();
        let log = dir.path().join("log");
        drop(spare.preallocation(dir.path(), 4096).unwrap());
        let lost = spare.preallocation(&dir.path().join("missing"), 4096).unwrap();
        assert!(spare.preallocation(dir.path(), 4096).is_none(), "a preallocation is in progress");
        lost.make();
        assert!(spare.take(dir.path(), &log).unwrap().is_none());

        spare.preallocation(dir.path(), 4096).unwrap().make();
        assert!(spare.preallocation(dir.path(), 4096).is_none(), "a spare file exists");
        assert_eq!(spare.take(dir.path(), &log).unwrap().unwrap().metadata().unwrap().len(), 4096);
        assert!(log.exists() && !dir.path().join(NAME).exists());
        assert!(spare.take(dir.path(), &log).unwrap().is_none());
    }

    #[test]
    fn partial_spare_file_is_removed_on_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        // No disk has room for this one.
        Spare::default().preallocation(dir.path(), usize::MAX / 4).unwrap().make();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
