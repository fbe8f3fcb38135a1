//! Flushes and unmounts the file systems at shutdown, in bounded time.
//!
//! It does without sync(2), which visits every file system and so blocks on the first whose server is gone.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use linux::mount::{self, Mounted};
use nix::fcntl::{OFlag, open, openat};
use nix::sys::stat::Mode;

use crate::bounded::{self, STALL_TIMEOUT};
use crate::console::Console;

const DATA: &str = "/var";
const SYNCFS: &str = "syncfs";
/// The machine's own disks get more time, because writing a journal or a disk's cache does not show as progress.
const DISK_STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Unmounts what keeps the data disk busy, newest first. Returns false if a file system could not be flushed.
pub fn dependents(console: &mut Console) -> bool {
    let targets = newest_first(|entry| may_depend_on_data(&entry.target));
    let problems = bounded::for_each(targets, detach, STALL_TIMEOUT, console);
    problems.abandoned.is_empty() && problems.errors.iter().all(|error| error.op != SYNCFS)
}

/// Flushes the machine's own disks, and unmounts the data disk to leave its journal clean.
pub fn disks(console: &mut Console) {
    let is_disk = |entry: &Mounted| entry.source.starts_with("/dev/") && !may_depend_on_data(&entry.target);
    bounded::for_each(newest_first(is_disk), finish_disk, DISK_STALL_TIMEOUT, console);
}

fn newest_first(is_wanted: impl Fn(&Mounted) -> bool) -> Vec<PathBuf> {
    mount::mounted().unwrap_or_default().into_iter().rev().filter(is_wanted).map(|entry| entry.target).collect()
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
    flushed.map_err(|errno| linux::Error::new(SYNCFS, target.display().to_string(), errno))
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
