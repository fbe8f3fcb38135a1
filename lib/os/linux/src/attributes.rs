//! Changes the inode flags of a file, as chattr(1) does.
#![allow(unsafe_code)]

use crate::{Error, Result};
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The immutable flag, from linux/fs.h.
const FS_IMMUTABLE_FL: libc::c_int = 0x10;

/// Clears the immutable flag, which efivarfs sets on every variable that it does not know.
///
/// # Errors
/// The file cannot be opened, its file system has no flags (ENOTTY), or CAP_LINUX_IMMUTABLE is missing (EPERM).
pub fn make_mutable(path: &Path) -> Result<()> {
    let file = File::open(path).map_err(|e| Error::at("open", path, e))?;
    let mut flags: libc::c_int = 0;
    // SAFETY: the request writes one int, which outlives the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_GETFLAGS, &raw mut flags) } == -1 {
        return Err(Error::last("FS_IOC_GETFLAGS", path.display().to_string()));
    }
    flags &= !FS_IMMUTABLE_FL;
    // SAFETY: the request reads one int, which outlives the call.
    match unsafe { libc::ioctl(file.as_raw_fd(), libc::FS_IOC_SETFLAGS, &raw const flags) } {
        -1 => Err(Error::last("FS_IOC_SETFLAGS", path.display().to_string())),
        _ => Ok(()),
    }
}
