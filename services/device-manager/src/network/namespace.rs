//! Network namespaces, and the mounts that keep a pod's alive until its card has been taken back.
//!
//! Without such a pin, a restarted device-manager could not reach a card in a pod, and the kernel would return it at a
//! time of its own, with the pod's settings.
#![expect(clippy::disallowed_methods, reason = "runs on the blocking thread that works on the NICs")]

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use daemon::fs::with_path;
use linux::mount::{self, MsFlags};
use nix::sys::statfs::{NSFS_MAGIC, statfs};

use super::error::Error;
use crate::files;

/// Distinguishes our bind mounts from the runtime's.
pub const PIN_EXTENSION: &str = "pin";

pub struct Namespace {
    file: File,
    /// Its inode number, which a new namespace may get once this one has ended.
    pub id: u64,
}

impl Namespace {
    pub fn new(file: File) -> io::Result<Self> {
        Ok(Namespace { id: file.metadata()?.ino(), file })
    }

    /// Opens the namespace of the calling thread, which is the machine's.
    pub fn own() -> io::Result<Self> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// Opens the namespace at a pin, unless that is missing or was left unfinished.
    pub fn pinned(pin: &Path) -> io::Result<Option<Self>> {
        is_pin(pin).then(|| Self::open(pin)).transpose()
    }

    fn open(path: &Path) -> io::Result<Self> {
        File::open(path).and_then(Self::new).map_err(with_path(path))
    }

    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }

    /// Runs a function inside. Sockets that it opens stay there, and belong to the caller's runtime.
    pub fn enter<T: Send, E: Into<Error> + Send>(&self, f: impl FnOnce() -> Result<T, E> + Send) -> Result<T, Error> {
        let runtime = tokio::runtime::Handle::current();
        let inside = || {
            let _entered = runtime.enter();
            f()
        };
        linux::netns::run_in(&self.path(), inside)?.map_err(Into::into)
    }

    pub fn pin(&self, pin: &Path) -> Result<(), Error> {
        unpin(pin)?;
        File::create(pin).map_err(with_path(pin))?;
        Ok(mount::mount(self.path().to_str(), pin, None, MsFlags::MS_BIND, None)?)
    }

    /// Returns whether the pod still runs: the runtime has its namespace mounted until it stops the sandbox.
    pub fn has_sandbox(&self) -> Result<bool, Error> {
        let mounts = mount::mounted()?.into_iter().filter(|mount| mount.fstype == "nsfs");
        let mut others = mounts.filter(|mount| mount.target.extension().is_none_or(|end| end != PIN_EXTENSION));
        Ok(others.any(|mount| fs::metadata(mount.target).is_ok_and(|file| file.ino() == self.id)))
    }
}

/// Removes a pin if it exists.
pub fn unpin(pin: &Path) -> Result<(), Error> {
    if is_pin(pin) {
        mount::unmount(pin, true)?;
    }
    Ok(files::remove(pin)?)
}

fn is_pin(path: &Path) -> bool {
    statfs(path).is_ok_and(|file_system| file_system.filesystem_type() == NSFS_MAGIC)
}
