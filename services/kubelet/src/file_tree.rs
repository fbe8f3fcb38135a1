//! Measures and removes the directories that pods have filled, with bounded memory, stack and descriptors.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

const DIRECTORY: OFlag = OFlag::O_DIRECTORY.union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);
/// The depth from which a directory is moved to the top rather than entered.
const DEPTH_MAX: usize = 64;

/// Returns bytes and inodes under `path` without crossing mounts or following symlinks. Hard links count once.
pub fn usage(path: &Path) -> (u64, u64) {
    let Ok(top) = fs::symlink_metadata(path) else { return (0, 0) };
    let mut bytes = top.blocks() * 512;
    let mut inodes = 1;
    let mut linked = BTreeSet::new();
    // The longest path that the kernel takes bounds this stack.
    let mut listings = Vec::from_iter(fs::read_dir(path).ok().filter(|_| top.is_dir()));
    while let Some(listing) = listings.last_mut() {
        let Some(Ok(entry)) = listing.next() else {
            listings.pop();
            continue;
        };
        let Ok(meta) = entry.metadata() else { continue };
        if meta.dev() != top.dev() || (meta.nlink() > 1 && !meta.is_dir() && !linked.insert(meta.ino())) {
            continue;
        }
        bytes += meta.blocks() * 512;
        inodes += 1;
        if meta.is_dir() {
            listings.extend(fs::read_dir(entry.path()));
        }
    }
    (bytes, inodes)
}

/// Like [`fs::remove_dir_all`], which needs a descriptor and a stack frame for every level. Fails with `EXDEV` at a
/// mount point, so that it never deletes the files of a volume that is still mounted.
pub fn remove(path: &Path) -> io::Result<()> {
    let top = open(path, DIRECTORY, Mode::empty())?;
    while clear(top.as_fd(), top.as_fd(), 0)? {}
    fs::remove_dir(path)
}

/// Returns true if it has moved a directory to the top.
fn clear(top: BorrowedFd<'_>, dir: BorrowedFd<'_>, depth: usize) -> nix::Result<bool> {
    let mut has_moved = false;
    for entry in Dir::openat(dir, ".", DIRECTORY, Mode::empty())? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        match unlinkat(dir, name, UnlinkatFlags::NoRemoveDir) {
            Err(Errno::EISDIR) if depth == DEPTH_MAX => {
                renameat(dir, name, top, format!("deep-{}", entry.ino()).as_str())?;
                has_moved = true;
            }
            Err(Errno::EISDIR) => {
                let on_same_mount = OpenHow::new().flags(DIRECTORY).resolve(ResolveFlag::RESOLVE_NO_XDEV);
                has_moved |= clear(top, openat2(dir, name, on_same_mount)?.as_fd(), depth + 1)?;
                unlinkat(dir, name, UnlinkatFlags::RemoveDir)?;
            }
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(has_moved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deep_tree_is_measured_and_removed_without_following_links() {
        let base = std::env::temp_dir().join(format!("kubelet-file-tree-{}", std::process::id()));
        let bottom = base.join("d/".repeat(3 * DEPTH_MAX));
        fs::create_dir_all(&bottom).unwrap();
        fs::write(base.join("kept"), "").unwrap();
        std::os::unix::fs::symlink(&base, bottom.join("link")).unwrap();
        assert_eq!(usage(&base).1, 3 * DEPTH_MAX as u64 + 3);
        remove(&base.join("d")).unwrap();
        assert_eq!(usage(&base).1, 2);
        remove(&base).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    #[expect(clippy::disallowed_methods, reason = "the test has no async runtime to block")]
    fn a_mounted_volume_keeps_its_files() {
        let base = std::env::temp_dir().join(format!("kubelet-file-tree-mounted-{}", std::process::id()));
        let (pod, volume) = (base.join("pod"), base.join("volume"));
        fs::create_dir_all(pod.join("mount")).unwrap();
        fs::create_dir_all(&volume).unwrap();
        fs::write(volume.join("kept"), "").unwrap();
        // The mount ends with the namespace of this thread.
        let remove_while_mounted = || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap();
            linux::mount::propagation(Path::new("/"), linux::mount::MsFlags::MS_PRIVATE).unwrap();
            linux::mount::bind(&volume, &pod.join("mount")).unwrap();
            remove(&pod)
        };
        let removed = std::thread::scope(|scope| scope.spawn(remove_while_mounted).join().unwrap());
        assert_eq!(removed.unwrap_err().kind(), io::ErrorKind::CrossesDevices);
        assert!(volume.join("kept").exists());
        fs::remove_dir_all(base).unwrap();
    }
}
