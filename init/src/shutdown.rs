//! The last phase of shutdown, after all services have stopped: kills container processes, unmounts file systems, and
//! powers off or reboots.

use crate::boot::Booted;
use crate::{disks, now_ms, reaper};
use linux::mount;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::reboot::{RebootMode, reboot};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::os::fd::AsFd;
use std::path::Path;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Reboot,
    PowerOff,
    /// Reboot with an empty data disk.
    Reset,
}

impl std::fmt::Display for Ending {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Ending::Reboot => "reboot",
            Ending::PowerOff => "power off",
            Ending::Reset => "reset",
        })
    }
}

/// Time to wait for the remaining processes after SIGTERM and after SIGKILL, respectively.
const GRACE_MS: u64 = 5_000;
const KILLED_MS: u64 = 2_000;

/// Completes the shutdown. Under the namespace driver, exits instead of calling reboot(2).
pub fn finish(ending: Ending, booted: &mut Booted) -> ! {
    // Unless this is PID 1, kill(-1) would signal every process on the host.
    if nix::unistd::getpid() == Pid::from_raw(1) {
        end_processes(booted);
    }
    nix::unistd::sync();
    if booted.cmdline.in_namespace {
        if ending == Ending::Reset
            && let Err(error) = std::fs::write(init_api::RESET, "")
        {
            booted.console.line(&format!("{}: {error}", init_api::RESET));
        }
        booted.console.line(&format!("{ending} now"));
        std::process::exit(0);
    }
    let disk = disks::mounted();
    unmount_all(booted);
    if ending == Ending::Reset
        && let Some(disk) = disk
        && let Err(error) = disks::condemn(&disk)
    {
        booted.console.line(&format!("failed to mark {disk} for reset: {error}"));
    }
    booted.console.line(&format!("{ending} now"));
    let mode = match ending {
        Ending::Reboot | Ending::Reset => RebootMode::RB_AUTOBOOT,
        Ending::PowerOff => RebootMode::RB_POWER_OFF,
    };
    let Err(errno) = reboot(mode);
    booted.console.line(&format!("{ending}: {errno}"));
    std::process::exit(1);
}

fn end_processes(booted: &mut Booted) {
    for (signal, patience) in [(Signal::SIGTERM, GRACE_MS), (Signal::SIGKILL, KILLED_MS)] {
        match kill(Pid::from_raw(-1), signal) {
            Err(Errno::ESRCH) => return,
            _ if wait_for_all(now_ms() + patience) => return,
            _ => booted.console.line(&format!("processes still running {} s after {}", patience / 1000, signal.as_str())),
        }
    }
}

/// Waits for all processes to exit; returns false on timeout. All processes descend from PID 1, so checking for
/// children is enough. kill(-1, 0) would also find kernel threads.
fn wait_for_all(deadline: u64) -> bool {
    let Ok(signals) = reaper::Signals::open() else { return false };
    loop {
        linux::process::reap_orphans(|_| false);
        if !linux::process::has_children() {
            return true;
        }
        let left = deadline.saturating_sub(now_ms());
        if left == 0 {
            return false;
        }
        let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
        let _ = poll(&mut [PollFd::new(signals.as_fd(), PollFlags::POLLIN)], timeout);
        signals.take();
    }
}

/// Unmounts the data disk and the mounts that keep it busy, newest first, to leave its journal clean. The container
/// root file systems under /run have their layers on it.
fn unmount_all(booted: &mut Booted) {
    let mounted = mount::mounted().unwrap_or_default();
    let is_data = |path: &Path| path.starts_with("/var") || (path.starts_with("/run") && path != Path::new("/run"));
    for entry in mounted.iter().rev().filter(|m| is_data(&m.target)) {
        if let Err(error) = mount::unmount(&entry.target, false) {
            booted.console.line(&error.to_string());
            let _ = mount::remount_read_only(&entry.target);
        }
    }
    nix::unistd::sync();
}
