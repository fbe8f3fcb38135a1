//! A file that occupies disk space, so that a service can make room for itself when the disk is full.

use std::fs::File;
use std::io;
use std::path::PathBuf;

use nix::fcntl::{FallocateFlags, fallocate};

use super::with_path;

/// A ballast file. Its blocks are allocated but never written. All methods block.
#[derive(Clone, Debug)]
pub struct Ballast {
    path: PathBuf,
    bytes: u32,
}

impl Ballast {
    /// Describes a file at `path` that has `bytes` when it is complete. This does not create the file.
    pub fn new(path: PathBuf, bytes: u32) -> Self {
        Ballast { path, bytes }
    }

    /// Creates the file, or brings it back to its full size.
    ///
    /// # Errors
    /// The disk lacks the space, or its file system does not support fallocate(2). The error names the file.
    pub fn hold(&self) -> io::Result<()> {
        let allocate = |file: File| {
            if file.metadata()?.len() < u64::from(self.bytes) {
                fallocate(&file, FallocateFlags::empty(), 0, self.bytes.into())?;
            }
            Ok(())
        };
        File::options().create(true).append(true).open(&self.path).and_then(allocate).map_err(with_path(&self.path))
    }

    /// Gives up to `bytes` back to the file system, and returns how many that were. A missing file has none.
    ///
    /// # Errors
    /// The file cannot be truncated. The error names the file.
    pub fn release(&self, bytes: u32) -> io::Result<u64> {
        let shorten = |file: File| {
            let length = file.metadata()?.len();
            let released = length.min(bytes.into());
            file.set_len(length - released).map(|()| released)
        };
        match File::options().write(true).open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            file => file.and_then(shorten).map_err(with_path(&self.path)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn space_is_released_in_parts_and_taken_back() {
        const MIB: u32 = 1 << 20;
        let folder = tempfile::tempdir().unwrap();
        let ballast = Ballast::new(folder.path().join("ballast"), 3 * MIB);
        let allocated_mib = || ballast.path.metadata().unwrap().blocks() * 512 / u64::from(MIB);
        let release_mib = |mib| ballast.release(mib * MIB).unwrap() / u64::from(MIB);
        assert_eq!(release_mib(2), 0, "the file does not exist yet");
        ballast.hold().unwrap();
        assert_eq!(allocated_mib(), 3);
        assert_eq!((release_mib(2), allocated_mib()), (2, 1));
        assert_eq!((release_mib(2), allocated_mib()), (1, 0));
        assert_eq!(release_mib(2), 0);
        ballast.hold().unwrap();
        assert_eq!(allocated_mib(), 3);
    }
}
