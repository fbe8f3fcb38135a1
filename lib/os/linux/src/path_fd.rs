//! Race-free access to files under a directory that another process may modify concurrently.

use crate::{Error, Result};
use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{Gid, fchownat};
use std::fs::{File, Metadata, Permissions, ReadDir};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// An O_PATH descriptor (open(2)), which keeps referring to the same file, directory or link after a rename. Opening it
/// has no side effects on devices or pipes.
#[derive(Debug)]
pub struct PathFd(File);

impl AsFd for PathFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl PathFd {
    /// Opens a path and follows links. Only for paths that nobody else can change.
    ///
    /// # Errors
    /// ENOENT if the file or a link's target is missing, EACCES if a directory on the way may not be searched. The
    /// file's own permissions do not matter.
    pub fn open(path: &Path) -> Result<PathFd> {
        let file = File::options().read(true).custom_flags(nix::libc::O_PATH).open(path);
        file.map(PathFd).map_err(|e| Error::at("open", path, e))
    }

    /// Opens a path below this directory. Links are followed as long as they stay below the directory (openat2(2),
    /// RESOLVE_BENEATH).
    ///
    /// # Errors
    /// EXDEV if the path or a link is absolute or leads out of the directory, ENOENT if the file is missing. EAGAIN if
    /// a rename or mount raced with a `..`.
    pub fn beneath(&self, path: &Path) -> Result<PathFd> {
        self.resolve(path, OFlag::empty(), ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS)
    }

    /// Opens a path below this directory without following links: if the last component is a link, the link itself is
    /// opened.
    ///
    /// # Errors
    /// ELOOP if any other component is a link, or as for [`PathFd::beneath`].
    pub fn entry(&self, path: &Path) -> Result<PathFd> {
        self.resolve(path, OFlag::O_NOFOLLOW, ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS)
    }

    fn resolve(&self, path: &Path, flags: OFlag, resolve: ResolveFlag) -> Result<PathFd> {
        let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC | flags).resolve(resolve);
        openat2(&self.0, path, how).map(|fd| PathFd(fd.into())).map_err(|e| Error::at("open", path, e))
    }

    /// Creates a directory with exactly this mode, or opens the existing one without changing its mode.
    ///
    /// # Errors
    /// The errors of mkdirat(2) except EEXIST, and the errors of [`PathFd::entry`]. A file or link of this name is not
    /// an error: it is returned, so the caller must check the type.
    pub fn create_dir(&self, name: &Path, mode: u32) -> Result<PathFd> {
        match mkdirat(&self.0, name, Mode::from_bits_truncate(mode)) {
            Err(Errno::EEXIST) => self.entry(name),
            made => {
                made.map_err(|e| Error::at("mkdir", name, e))?;
                let dir = self.entry(name)?;
                // Undo the umask. Another process may have replaced the new directory, but the name cannot lead outside
                // `self`.
                if dir.metadata()?.is_dir() {
                    dir.set_mode(mode)?;
                }
                Ok(dir)
            }
        }
    }

    /// Reads type, size, owner and permissions.
    ///
    /// # Errors
    /// The file system cannot answer, such as with ESTALE or EIO. A file that has been deleted is not an error.
    pub fn metadata(&self) -> Result<Metadata> {
        self.0.metadata().map_err(|e| self.failed("stat", e))
    }

    /// Sets the permission bits. Symbolic links have no permission bits.
    ///
    /// # Errors
    /// EPERM for another user's file without CAP_FOWNER, EROFS on a read-only mount, ENOENT if /proc is not mounted.
    pub fn set_mode(&self, mode: u32) -> Result<()> {
        // fchmod(2) does not accept O_PATH descriptors.
        std::fs::set_permissions(self.path(), Permissions::from_mode(mode)).map_err(|e| self.failed("chmod", e))
    }

    /// Changes the owning group.
    ///
    /// # Errors
    /// EPERM without CAP_CHOWN, unless the caller owns the file and is in the group. EROFS on a read-only mount.
    pub fn set_group(&self, group: u32) -> Result<()> {
        let changed = fchownat(&self.0, "", None, Some(Gid::from_raw(group)), AtFlags::AT_EMPTY_PATH);
        changed.map_err(|e| self.failed("chown", e))
    }

    /// Lists the entries of a directory.
    ///
    /// # Errors
    /// ENOTDIR if it is not a directory, EACCES if it may not be read, ENOENT if /proc is not mounted.
    pub fn read_dir(&self) -> Result<ReadDir> {
        std::fs::read_dir(self.path()).map_err(|e| self.failed("read", e))
    }

    /// Returns a path below /proc that leads to this file as long as the descriptor is open, for calls that take paths.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }

    /// Builds an error that names the file's current path.
    fn failed(&self, op: &'static str, source: impl Into<io::Error>) -> Error {
        let path = std::fs::read_link(self.path()).unwrap_or_else(|_| self.path());
        Error::at(op, &path, source)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{MetadataExt, symlink};

    #[test]
    fn paths_cannot_escape_directory() {
        let base = std::env::temp_dir().join(format!("linux-path-fd-{}", std::process::id()));
        std::fs::create_dir_all(base.join("in/deep")).unwrap();
        symlink("/etc", base.join("out")).unwrap();
        symlink("in", base.join("inner")).unwrap();
        let root = PathFd::open(&base).unwrap();
        // Each row has a path, and the errors that `beneath` and `entry` return for it.
        for (path, beneath, entry) in [
            ("in/deep", None, None),
            ("inner/deep", None, Some(Errno::ELOOP)),
            ("inner", None, None),
            ("out", Some(Errno::EXDEV), None),
            ("out/passwd", Some(Errno::EXDEV), Some(Errno::ELOOP)),
            ("in/../..", Some(Errno::EXDEV), Some(Errno::EXDEV)),
            ("none", Some(Errno::ENOENT), Some(Errno::ENOENT)),
        ] {
            let refused =
                |found: Result<PathFd>| found.err().and_then(|e| e.source.raw_os_error()).map(Errno::from_raw);
            assert_eq!(refused(root.beneath(Path::new(path))), beneath, "{path}");
            assert_eq!(refused(root.entry(Path::new(path))), entry, "{path}");
        }
        assert!(root.entry(Path::new("out")).unwrap().metadata().unwrap().is_symlink());
        let made = root.create_dir(Path::new("made"), 0o3777).unwrap();
        made.set_group(made.metadata().unwrap().gid()).unwrap();
        assert_eq!(made.metadata().unwrap().mode() & 0o7777, 0o3777);
        assert_eq!(root.create_dir(Path::new("made"), 0o700).unwrap().metadata().unwrap().mode() & 0o7777, 0o3777);
        // The entries are `in`, `out`, `inner` and `made`.
        assert_eq!(root.read_dir().unwrap().count(), 4);
        std::fs::remove_dir_all(base).unwrap();
    }
}
