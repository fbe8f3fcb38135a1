//! The ledger on the disk. Writing it is part of a pod's start, and so must not wait for the disk.
//!
//! Renaming a file over another makes ext4 write it at once, which takes a millisecond. So the new version is exchanged
//! with the previous one instead, which stays in case a power cut empties the new one before it is flushed. After two
//! writes in quick succession both can be empty. The kubelet then tells of each allocation as its container starts.

use std::path::{Path, PathBuf};
use std::{fs, io};

use daemon::fs::with_path;
use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use tracing::warn;

use crate::files;
use crate::ledger::Ledger;

#[derive(Clone)]
pub struct LedgerFile {
    current: PathBuf,
    previous: PathBuf,
}

impl LedgerFile {
    pub fn new(directory: &Path) -> Self {
        LedgerFile { current: directory.join("ledger.json"), previous: directory.join("ledger.previous") }
    }

    /// Reads the latest intact version. Only a power cut can damage one, and then no container is running.
    pub fn read(&self) -> Ledger {
        files::read_json(&self.current).unwrap_or_else(|error| {
            if error.kind() == io::ErrorKind::NotFound {
                return Ledger::default();
            }
            warn!(%error, "starting with the previous record of allocations, if there is one");
            files::read_json(&self.previous).unwrap_or_default()
        })
    }

    /// Returns the version that it has deleted. Closing that frees its blocks, which also takes a millisecond.
    pub fn write(&self, ledger: &Ledger) -> io::Result<Option<fs::File>> {
        let mut deleted = fs::File::open(&self.previous).ok();
        files::remove(&self.previous)?;
        if files::write_json(&self.previous, ledger).is_err() {
            // A full disk needs those blocks.
            deleted = None;
            files::write_json(&self.previous, ledger)?;
        }
        let exchanged = renameat2(AT_FDCWD, &self.previous, AT_FDCWD, &self.current, RenameFlags::RENAME_EXCHANGE);
        // The first version has nothing to be exchanged with.
        exchanged.or_else(|_| fs::rename(&self.previous, &self.current)).map_err(with_path(&self.current))?;
        Ok(deleted)
    }

    /// Blocks until the latest version is on the disk.
    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    pub fn flush(&self) {
        if let Err(error) = fs::File::open(&self.current).and_then(|file| file.sync_data()) {
            warn!(%error, file = %self.current.display(), "cannot flush the record of allocations");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_that_a_power_cut_has_emptied_gives_way_to_the_previous_one() {
        let folder = tempfile::tempdir().unwrap();
        let file = LedgerFile::new(&folder.path().join("state"));
        assert_eq!(file.read(), Ledger::default());
        let versions = ["a", "b", "c"].map(|boot| {
            let mut ledger = Ledger::default();
            ledger.set_boot_id(boot);
            file.write(&ledger).unwrap();
            assert_eq!(file.read(), ledger);
            ledger
        });
        fs::write(&file.current, "").unwrap();
        assert_eq!(file.read(), versions[1]);
    }
}
