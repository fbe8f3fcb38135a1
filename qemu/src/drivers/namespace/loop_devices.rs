//! The loop devices of a node's volumes. They belong to this host's kernel, and so outlive the node.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, anyhow};
use linux::mount::{self, MsFlags};
use linux::{filesystem, loopdev};
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};

use crate::wait::{Deadline, EXIT_TIMEOUT};

/// The storage driver adds devices from this number on. Lower ones are the host's, which keeps them.
const FIRST_ADDED: u32 = 1024;

/// A loop device with the identity of its file. Another node may take the number as soon as it is free.
#[derive(Clone, Copy, Debug)]
struct Attached {
    number: u32,
    file: (u64, u64),
}

/// Lists the devices whose files are in the node's `var`.
fn of_node(var: &Path) -> Vec<Attached> {
    let own = |number| {
        let path = loopdev::backing_file(number)?;
        // The path starts at the node's root while that is mounted, and later at its /var.
        let relative = path.strip_prefix("/var").or_else(|_| path.strip_prefix("/")).ok()?;
        let found = fs::metadata(var.join(relative)).ok()?;
        let device = Attached { number, file: (found.dev(), found.ino()) };
        device.is_attached().then_some(device)
    };
    loopdev::numbers().into_iter().filter_map(own).collect()
}

/// Detaches and removes the devices of a node whose processes were killed.
pub fn release(var: &Path) -> Result<()> {
    let devices = of_node(var);
    for device in &devices {
        loopdev::detach(&loopdev::path(device.number))?;
    }
    Deadline::after(EXIT_TIMEOUT).until("the node's loop devices to be free", || {
        let held: Vec<_> = devices.iter().filter(|device| device.is_attached()).collect();
        thaw(&held, var)?;
        Ok(held.is_empty().then_some(()))
    })?;
    // Also those that went with the mounts of a node that shut itself down, and no longer tell whose they were.
    let is_unused = |number: &u32| *number >= FIRST_ADDED && loopdev::backing_file(*number).is_none();
    for number in loopdev::numbers().into_iter().filter(is_unused) {
        match loopdev::remove(number) {
            // Another node has taken or removed it.
            Err(error) if error.is(Errno::EBUSY) || error.is(Errno::ENODEV) => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// A frozen file system keeps its device even without a mount, and its writers from dying. It has to be mounted again
/// to be thawed, which a thread does in a mount namespace of its own.
fn thaw(devices: &[&Attached], mount_point: &Path) -> Result<()> {
    let work = || {
        unshare(CloneFlags::CLONE_NEWNS).context("new mount namespace")?;
        mount::propagation(Path::new("/"), MsFlags::MS_PRIVATE)?;
        for device in devices.iter().filter(|device| device.is_claimed()) {
            let source = loopdev::path(device.number).display().to_string();
            let mounts = |kind| mount::mount(Some(&source), mount_point, Some(kind), MsFlags::empty(), None).is_ok();
            if mounts("ext4") || mounts("xfs") {
                filesystem::thaw(mount_point)?;
                mount::unmount(mount_point, false)?;
            }
        }
        Ok(())
    };
    if devices.is_empty() {
        return Ok(());
    }
    std::thread::scope(|scope| scope.spawn(work).join()).map_err(|_| anyhow!("the thread that thaws has panicked"))?
}

impl Attached {
    fn is_attached(&self) -> bool {
        loopdev::status(&loopdev::path(self.number)).is_ok_and(|status| status.is_some_and(|s| s.file == self.file))
    }

    /// True if a file system lives on the device. What a pod has put on a block volume is not ours to mount.
    fn is_claimed(&self) -> bool {
        let flags = nix::fcntl::OFlag::O_EXCL | nix::fcntl::OFlag::O_CLOEXEC;
        let opened = nix::fcntl::open(&loopdev::path(self.number), flags, nix::sys::stat::Mode::empty());
        opened.is_err_and(|errno| errno == Errno::EBUSY)
    }
}
