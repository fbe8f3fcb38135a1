//! Mounts and unmounts file systems, and lists mounts.

use crate::{Error, Result};
pub use nix::mount::MsFlags;
use nix::mount::{MntFlags, umount2};
use nix::{NixPath as _, errno::Errno};
use std::ffi::{CStr, OsString};
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Wraps mount(2). Flags and data are passed on unchanged.
///
/// # Errors
/// Those of mount(2), such as ENOENT for a missing path, ENODEV for an unknown type, and EINVAL for a bad superblock or
/// option.
pub fn mount(
    source: Option<&str>,
    target: &Path,
    fstype: Option<&str>,
    flags: MsFlags,
    data: Option<&str>,
) -> Result<()> {
    nix::mount::mount(source, target, fstype, flags, data).map_err(|e| Error::at("mount", target, e))
}

/// Creates the mount point if necessary and mounts a file system there.
///
/// # Errors
/// The directory cannot be created, or as for [`mount`].
pub fn mount_dir(source: &str, target: &Path, fstype: &str, flags: MsFlags, data: Option<&str>) -> Result<()> {
    std::fs::create_dir_all(target).map_err(|e| Error::at("mkdir", target, e))?;
    mount(Some(source), target, Some(fstype), flags, data)
}

/// Moves a mount to another mount point.
///
/// # Errors
/// EINVAL if `from` is not a mount point or its parent mount is shared, ENOENT if a path is missing.
pub fn move_mount(from: &Path, to: &Path) -> Result<()> {
    nix::mount::mount(Some(from), to, None::<&str>, MsFlags::MS_MOVE, None::<&str>)
        .map_err(|e| Error::at("move mount", to, e))
}

/// Creates a recursive bind mount.
///
/// # Errors
/// ENOENT if a path is missing, ENOTDIR if only one of them is a directory.
pub fn bind(from: &Path, to: &Path) -> Result<()> {
    nix::mount::mount(Some(from), to, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
        .map_err(|e| Error::at("bind mount", to, e))
}

/// The flags that belong to one mount and not to its file system, each with the value of the matching `MOUNT_ATTR_*`
/// constant in linux/mount.h.
const ATTRIBUTES: [(MsFlags, u64); 8] = [
    (MsFlags::MS_RDONLY, 0x1),
    (MsFlags::MS_NOSUID, 0x2),
    (MsFlags::MS_NODEV, 0x4),
    (MsFlags::MS_NOEXEC, 0x8),
    (MsFlags::MS_RELATIME, 0),
    (MsFlags::MS_NOATIME, 0x10),
    (MsFlags::MS_STRICTATIME, 0x20),
    (MsFlags::MS_NODIRATIME, 0x80),
];

/// Creates a non-recursive bind mount with per-mount `flags`, such as MS_RDONLY. Other flags are ignored. Unlike with a
/// bind mount and a remount, there is no moment at which the mount is visible without its flags.
///
/// # Errors
/// ENOENT if a path is missing, EINVAL if only one of them is a directory or if the flags contradict each other.
#[allow(unsafe_code)]
pub fn bind_with(from: &Path, to: &Path, flags: MsFlags) -> Result<()> {
    const OPEN_TREE_CLONE: libc::c_int = 1;
    const MOVE_MOUNT_F_EMPTY_PATH: libc::c_int = 4;
    const MOUNT_ATTR_ATIME: u64 = 0x70;
    let set = ATTRIBUTES.iter().filter(|(flag, _)| flags.contains(*flag)).fold(0, |all, (_, bit)| all | bit);
    let has_atime = flags.intersects(MsFlags::MS_RELATIME | MsFlags::MS_NOATIME | MsFlags::MS_STRICTATIME);
    // struct mount_attr: the attributes to set, the attributes to clear, the propagation, and a user namespace. To
    // change the atime mode, the kernel requires all atime bits to be cleared.
    let attributes: [u64; 4] = [set, if has_atime { MOUNT_ATTR_ATIME } else { 0 }, 0, 0];
    let cwd = libc::AT_FDCWD;
    let empty = c"".as_ptr();
    let bind = |from: &CStr, to: &CStr| {
        // SAFETY: the strings and `attributes` outlive the calls, which only read them. open_tree returns a descriptor
        // that nobody else owns.
        unsafe {
            let tree = libc::syscall(libc::SYS_open_tree, cwd, from.as_ptr(), OPEN_TREE_CLONE | libc::O_CLOEXEC);
            let tree = OwnedFd::from_raw_fd(Errno::result(tree)? as RawFd);
            let fd = tree.as_raw_fd();
            let size = size_of_val(&attributes);
            let status =
                libc::syscall(libc::SYS_mount_setattr, fd, empty, libc::AT_EMPTY_PATH, attributes.as_ptr(), size);
            Errno::result(status)?;
            Errno::result(libc::syscall(libc::SYS_move_mount, fd, empty, cwd, to.as_ptr(), MOVE_MOUNT_F_EMPTY_PATH))
        }
    };
    // Each conversion to a C string adds a level of `Result`.
    let result = from.with_nix_path(|from| to.with_nix_path(|to| bind(from, to))).flatten().flatten();
    result.map(drop).map_err(|e| Error::at("bind mount", to, e))
}

/// Sets the propagation of `target` and the mounts below it: MS_SHARED, MS_PRIVATE or MS_SLAVE.
///
/// # Errors
/// EINVAL if `target` is not a mount point or `kind` is more than one type.
pub fn propagation(target: &Path, kind: MsFlags) -> Result<()> {
    nix::mount::mount(None::<&str>, target, None::<&str>, kind | MsFlags::MS_REC, None::<&str>)
        .map_err(|e| Error::at("set propagation of", target, e))
}

/// Changes an existing mount to read-only.
///
/// # Errors
/// EBUSY while a file is open for writing, EINVAL if `target` is not a mount point.
pub fn remount_read_only(target: &Path) -> Result<()> {
    nix::mount::mount(None::<&str>, target, None::<&str>, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, None::<&str>)
        .map_err(|e| Error::at("remount", target, e))
}

/// Unmounts a file system; lazily if `detach` is set.
///
/// # Errors
/// EINVAL if `target` is not a mount point. Without `detach`, EBUSY while it is in use.
pub fn unmount(target: &Path, detach: bool) -> Result<()> {
    let flags = if detach { MntFlags::MNT_DETACH } else { MntFlags::empty() };
    umount2(target, flags).map_err(|e| Error::at("umount", target, e))
}

/// Changes the root from the initramfs to `new_root`. The initramfs has no parent mount, so pivot_root(2) does not
/// work: the new root is moved over the initramfs and entered with chroot(2). The new root is a regular mount, so later
/// calls of pivot_root(2), for example by runc, succeed.
///
/// # Errors
/// EINVAL if `new_root` is not a mount point or its parent mount is shared. Earlier steps are not undone.
pub fn switch_root(new_root: &Path) -> Result<()> {
    nix::unistd::chdir(new_root).map_err(|e| Error::at("chdir", new_root, e))?;
    nix::mount::mount(Some(new_root), "/", None::<&str>, MsFlags::MS_MOVE, None::<&str>)
        .map_err(|e| Error::at("move mount", Path::new("/"), e))?;
    nix::unistd::chroot(".").map_err(|e| Error::new("chroot", ".", e))?;
    nix::unistd::chdir("/").map_err(|e| Error::new("chdir", "/", e))
}

/// Changes the root to the mount point `new_root` with pivot_root(2) and unmounts the old root. For private mount
/// namespaces.
///
/// # Errors
/// EINVAL if `new_root` is not a mount point, a parent mount is shared, or the old root is the initramfs. Earlier steps
/// are not undone.
pub fn pivot_into(new_root: &Path) -> Result<()> {
    nix::unistd::chdir(new_root).map_err(|e| Error::at("chdir", new_root, e))?;
    // pivot_root(".", ".") stacks the old root on top of the new one, so no directory is needed for it. Unmounting
    // "." then removes the old root.
    nix::unistd::pivot_root(".", ".").map_err(|e| Error::at("pivot_root", new_root, e))?;
    let detach = true;
    unmount(Path::new("."), detach)?;
    nix::unistd::chdir("/").map_err(|e| Error::new("chdir", "/", e))
}

/// A mount from /proc/self/mountinfo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mounted {
    pub target: PathBuf,
    pub fstype: String,
    /// The device, or another source such as `tmpfs`.
    pub source: String,
    /// The path within its file system that is mounted: `/`, except for a bind mount.
    pub root: PathBuf,
}

/// Lists the mounts of this namespace, oldest first.
///
/// # Errors
/// ENOENT if /proc is not mounted.
pub fn mounted() -> Result<Vec<Mounted>> {
    let path = Path::new("/proc/self/mountinfo");
    let text = std::fs::read(path).map_err(|e| Error::at("read", path, e))?;
    Ok(text.split(|byte| *byte == b'\n').filter_map(parse_mountinfo).collect())
}

/// Tells whether `target` itself is a mount point.
///
/// # Errors
/// The same as for [`mounted`]. A path that does not exist is not an error.
pub fn is_mount_point(target: &Path) -> Result<bool> {
    Ok(mounted()?.iter().any(|m| m.target == target))
}

/// Parses one line of mountinfo. It takes bytes, because a pod with mount propagation can add a path that is not UTF-8.
fn parse_mountinfo(line: &[u8]) -> Option<Mounted> {
    let mut fields = line.split(|byte| *byte == b' ');
    // A line starts with the mount ID, the parent's ID, the device number, the root and the mount point. After a
    // variable number of fields come `-`, the file system type and the source.
    let root = fields.nth(3)?;
    let target = fields.next()?;
    fields.find(|field| matches!(field, [b'-']))?;
    Some(Mounted {
        target: PathBuf::from(OsString::from_vec(unescape(target))),
        fstype: String::from_utf8_lossy(fields.next()?).into_owned(),
        source: String::from_utf8_lossy(&unescape(fields.next()?)).into_owned(),
        root: PathBuf::from(OsString::from_vec(unescape(root))),
    })
}

/// Decodes the octal escapes that the kernel writes for spaces and backslashes.
fn unescape(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len());
    let mut i = 0;
    while i < bytes.len() {
        match leading_escape(&bytes[i..]) {
            Some(byte) => {
                out.push(byte);
                // An escape is a backslash and three digits.
                i += 4;
            }
            None => {
                out.push(bytes[i]);
                i += 1;
            }
        }
    }
    out
}

/// Returns the byte that an escape such as `\040` at the start of `bytes` stands for.
fn leading_escape(bytes: &[u8]) -> Option<u8> {
    let digits = bytes.strip_prefix(b"\\")?.get(..3)?;
    u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_lines() {
        let line = br"36 35 98:0 /mnt1 /mnt\0402 rw,noatime master:1 - ext3 /dev/root rw,errors=continue";
        let want = Mounted {
            target: "/mnt 2".into(),
            fstype: "ext3".into(),
            source: "/dev/root".into(),
            root: "/mnt1".into(),
        };
        assert_eq!(parse_mountinfo(line), Some(want));
        assert_eq!(parse_mountinfo(b"nonsense"), None);
        let not_utf8 = parse_mountinfo(b"36 35 0:9 / /mnt/\xff rw - tmpfs \xfe rw").unwrap();
        assert_eq!(not_utf8.target.into_os_string().into_vec(), b"/mnt/\xff");
    }

    #[test]
    fn proc_is_mounted() {
        assert!(is_mount_point(Path::new("/proc")).unwrap());
    }
}
