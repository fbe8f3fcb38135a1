//! Flushes and unmounts the file systems at shutdown, in bounded time.
//!
//! It does without sync(2), which visits every file system and so blocks on the first whose server is gone.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use linux::mount::{self, Mounted};
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;

use crate::bounded::{self, STALL_TIMEOUT};
use crate::console::Console;

const DATA: &str = "/var";
/// The machine's own disks get more time, because writing a journal or a disk's cache does not show as progress.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Unmounts what keeps the data disk busy, newest first. Then flushes the remaining disks, and unmounts the data disk
/// to leave its journal clean.
pub fn all(console: &mut Console) {
    let mounted = mount::mounted().unwrap_or_default().into_iter().rev();
    let (dependents, mut disks): (Vec<_>, Vec<_>) = mounted.partition(|entry| may_depend_on_data(&entry.target));
    disks.retain(|entry| entry.source.starts_with("/dev/"));
    let targets = |mounts: Vec<Mounted>| mounts.into_iter().map(|entry| entry.target).collect();
    bounded::for_each(targets(dependents), detach, STALL_TIMEOUT, console);
    bounded::for_each(targets(disks), finish_disk, DISK_STALL_TIMEOUT, console);
}

/// The root file systems of containers are under /run, and have their layers on the data disk.
fn may_depend_on_data(target: &Path) -> bool {
    target.parent().is_some_and(|parent| parent.starts_with(DATA) || parent.starts_with("/run"))
}

/// Removes a mount at once, and then writes its data. Unmounting alone would write nothing if a blocked process still
/// has the file system in its own mount namespace.
fn detach(target: &Path) -> linux::Result<()> {
    let root = locate(target);
    let is_lazy = true;
    let detached = mount::unmount(target, is_lazy);
    flush(root, target).and(detached)
}

fn finish_disk(target: &Path) -> linux::Result<()> {
    let flushed = flush(locate(target), target);
    if target != Path::new(DATA) {
        return flushed;
    }
    // The root of a blocked container keeps this file system alive after the unmount. Making it read-only closes its
    // journal all the same.
    let closed = mount::remount_read_only(target);
    let is_lazy = false;
    flushed.and(closed).and(mount::unmount(target, is_lazy))
}

/// Returns a handle on a mount without asking its server. Returns `None` for the bind mount of a single file, whose
/// file system has another mount.
fn locate(target: &Path) -> Option<OwnedFd> {
    open(target, OFlag::O_PATH | OFlag::O_DIRECTORY, Mode::empty()).ok()
}

/// Ignores a file system that cannot be opened, such as one of FUSE whose daemon has exited.
fn flush(root: Option<OwnedFd>, target: &Path) -> linux::Result<()> {
    let directory = root.and_then(|root| openat(root, ".", OFlag::O_RDONLY, Mode::empty()).ok());
    let flushed = directory.map_or(Ok(()), nix::unistd::syncfs);
    flushed.map_err(|errno| linux::Error::new("syncfs", target.display().to_string(), errno))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_below_var_and_run_go_before_the_disks() {
        for (target, expected) in [
            ("/var/lib/kubelet/pods/a", true),
            ("/var/mnt", true),
            ("/run/containerd/a/rootfs", true),
            ("/var", false),
            ("/run", false),
            ("/", false),
        ] {
            assert_eq!(may_depend_on_data(Path::new(target)), expected, "{target}");
        }
    }
}
