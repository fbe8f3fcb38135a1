//! Manages XFS project quotas, which limit the total space of all files that carry the same project ID.
#![allow(unsafe_code)]

use crate::{Error, Result};
use nix::errno::Errno;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The project ID of files that belong to no project. It never has a limit.
pub const NO_PROJECT: u32 = 0;

// From linux/fs.h and linux/quota.h.
const FS_IOC_FSGETXATTR: libc::Ioctl = 0x801C_581F_u32 as libc::Ioctl;
const FS_IOC_FSSETXATTR: libc::Ioctl = 0x401C_5820;
const FS_XFLAG_PROJINHERIT: u32 = 0x200;
const PRJQUOTA: libc::c_int = 2;
/// The unit of the limits in struct if_dqblk.
const LIMIT_UNIT: u64 = 1024;

/// The layout of struct fsxattr (linux/fs.h).
#[repr(C)]
#[derive(Clone, Copy, Default, PartialEq)]
struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    cow_extent_size: u32,
    padding: [u8; 8],
}

/// The layout of struct if_dqblk (linux/quota.h).
#[repr(C)]
#[derive(Default)]
struct Quota {
    hard_limit: u64,
    soft_limit: u64,
    used_bytes: u64,
    inodes_and_times: [u64; 5],
    valid: u32,
}

/// Moves a file or directory into a project. Files that are later created in the directory inherit the project. A file
/// of another project cannot be renamed or linked into the directory (EXDEV), unless `project` is [`NO_PROJECT`].
///
/// # Errors
/// The file cannot be opened, its file system has no projects, or the project's quota is exceeded.
pub fn set_project(path: &Path, project: u32) -> Result<()> {
    let inherit = if path.is_dir() && project != NO_PROJECT { FS_XFLAG_PROJINHERIT } else { 0 };
    change(path, |old| Attributes { flags: old.flags & !FS_XFLAG_PROJINHERIT | inherit, project, ..old })
}

/// Makes new files in a directory belong to no project. The directory itself keeps its project, so that it can still
/// be renamed. Does nothing on a file system without projects.
///
/// # Errors
/// The directory cannot be opened or changed.
pub fn stop_inheriting(path: &Path) -> Result<()> {
    match change(path, |old| Attributes { flags: old.flags & !FS_XFLAG_PROJINHERIT, ..old }) {
        Err(error) if error.is(Errno::ENOTTY) || error.is(Errno::EOPNOTSUPP) => Ok(()),
        changed => changed,
    }
}

/// Reads a file's attributes, and writes them back if `edit` changes them.
fn change(path: &Path, edit: impl FnOnce(Attributes) -> Attributes) -> Result<()> {
    let file = File::open(path).map_err(|e| Error::at("open", path, e))?;
    let mut old = Attributes::default();
    // SAFETY: the request writes one struct fsxattr, which outlives the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FSGETXATTR, &raw mut old) } == -1 {
        return Err(Error::last("FS_IOC_FSGETXATTR", path.display().to_string()));
    }
    let new = edit(old);
    // SAFETY: the request reads one struct fsxattr, which outlives the call.
    if new != old && unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FSSETXATTR, &raw const new) } == -1 {
        return Err(Error::last("FS_IOC_FSSETXATTR", path.display().to_string()));
    }
    Ok(())
}

/// Returns the bytes that are charged to a project on the file system of `path`.
///
/// # Errors
/// The file system is not mounted with project quotas, or the project has neither files nor a limit (ENOENT).
pub fn used_bytes(path: &Path, project: u32) -> Result<u64> {
    let mut quota = Quota::default();
    control(path, libc::Q_GETQUOTA, project, &mut quota).map(|()| quota.used_bytes)
}

/// Sets the hard limit of a project on the file system of `path`. The limit is persistent, and zero removes it.
///
/// # Errors
/// The file system is not mounted with project quotas, or CAP_SYS_ADMIN is missing.
pub fn set_limit(path: &Path, project: u32, bytes: u64) -> Result<()> {
    let mut quota = Quota { hard_limit: bytes.div_ceil(LIMIT_UNIT), valid: libc::QIF_BLIMITS, ..Quota::default() };
    control(path, libc::Q_SETQUOTA, project, &mut quota)
}

/// Runs a quotactl(2) command for a project on the file system of `path`.
fn control(path: &Path, command: libc::c_int, project: u32, quota: &mut Quota) -> Result<()> {
    let file = File::open(path).map_err(|e| Error::at("open", path, e))?;
    let command = libc::QCMD(command, PRJQUOTA);
    // SAFETY: both commands read or write one struct if_dqblk, which outlives the call.
    match unsafe { libc::syscall(libc::SYS_quotactl_fd, file.as_raw_fd(), command, project, &raw mut *quota) } {
        -1 => Err(Error::last("quotactl", path.display().to_string())),
        _ => Ok(()),
    }
}
