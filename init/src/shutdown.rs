//! The last phase of shutdown, after all services have stopped: kills container processes, unmounts file systems, and
//! powers off or reboots.

use crate::boot::BootState;
use crate::bounded::{self, STALL_TIMEOUT};
use crate::disks::Storage;
use crate::{now_ms, signals, unmount};
use linux::{filesystem, loopdev, mount, swap};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::reboot::{RebootMode, reboot};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::os::fd::AsFd;
use std::path::Path;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerAction {
    Reboot,
    PowerOff,
    /// Reboot with an empty data disk.
    Reset,
}

impl std::fmt::Display for PowerAction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            PowerAction::Reboot => "reboot",
            PowerAction::PowerOff => "power off",
            PowerAction::Reset => "reset",
        })
    }
}

/// Time to wait for the remaining processes after SIGTERM and after SIGKILL, respectively.
const GRACE_MS: u64 = 5_000;
const KILL_TIMEOUT_MS: u64 = 2_000;

/// Completes the shutdown. Under the namespace driver, exits instead of calling reboot(2).
pub fn finish(power_action: PowerAction, state: &mut BootState) -> ! {
    // Unless this is PID 1, kill(-1) would signal every process on the host.
    if nix::unistd::getpid() == Pid::from_raw(1) {
        thaw_volumes(state);
        kill_processes(state);
    }
    if state.cmdline.in_namespace {
        nix::unistd::sync();
        if power_action == PowerAction::Reset
            && let Err(error) = std::fs::write(init_api::RESET, "")
        {
            state.console.line(&format!("{}: {error}", init_api::RESET));
        }
        state.console.line(&format!("{power_action} now"));
        std::process::exit(0);
    }
    disable_swap_file(state);
    detach_loop_devices(state);
    // A blocked process can hold the last mount of a volume in a namespace of its own, where PID 1 does not see it.
    let is_complete = unmount::dependents(&mut state.console) && wait_for_all(now_ms() + KILL_TIMEOUT_MS);
    if !is_complete {
        let marker = vec![init_api::INCOMPLETE_SHUTDOWN.into()];
        bounded::for_each(marker, copy_boot_id, STALL_TIMEOUT, &mut state.console);
    }
    unmount::disks(&mut state.console);
    if power_action == PowerAction::Reset
        && let Storage::Mounted(volumes) = &state.storage
        && let Err(error) = volumes.erase()
    {
        state.console.line(&format!("failed to erase the data disk: {error}"));
    }
    state.console.line(&format!("{power_action} now"));
    let mode = match power_action {
        PowerAction::Reboot | PowerAction::Reset => RebootMode::RB_AUTOBOOT,
        PowerAction::PowerOff => RebootMode::RB_POWER_OFF,
    };
    let Err(errno) = reboot(mode);
    state.console.line(&format!("{power_action}: {errno}"));
    std::process::exit(1);
}

fn copy_boot_id(target: &Path) -> linux::Result<()> {
    let copied = std::fs::copy(init_api::BOOT_ID, target);
    copied.map(drop).map_err(|error| linux::Error::new("write", target.display().to_string(), error))
}

/// A process that writes to a frozen file system cannot be killed, and the file system keeps its loop device even after
/// it is unmounted.
fn thaw_volumes(state: &mut BootState) {
    let mounted = mount::mounted().unwrap_or_default().into_iter();
    let volumes = mounted.filter(|entry| is_volume(&entry.source, &entry.target)).map(|entry| entry.target);
    bounded::for_each(volumes.collect(), filesystem::thaw, STALL_TIMEOUT, &mut state.console);
}

/// Under the namespace driver, /var itself may be a part of the host's file system.
fn is_volume(source: &str, target: &Path) -> bool {
    source.starts_with("/dev/loop") && target.parent().is_some_and(|parent| parent.starts_with("/var"))
}

/// A swap file keeps DATA busy. Disabling it is quick by now, because the processes whose pages it held have ended.
fn disable_swap_file(state: &mut BootState) {
    let path = Path::new(disk_layout::SWAP_FILE);
    if swap::is_enabled(path)
        && let Err(error) = swap::disable(path)
    {
        state.console.line(&error.to_string());
    }
}

/// A loop device keeps the disk of its file busy. One without a mount, as that of a block volume, is detached at once,
/// and the others when they are unmounted. Not for the namespace driver, where the list has the host's devices too.
fn detach_loop_devices(state: &mut BootState) {
    let devices = loopdev::attached().into_iter().map(|(device, _)| device);
    bounded::for_each(devices.collect(), loopdev::detach, STALL_TIMEOUT, &mut state.console);
}

fn kill_processes(state: &mut BootState) {
    for (signal, timeout_ms) in [(Signal::SIGTERM, GRACE_MS), (Signal::SIGKILL, KILL_TIMEOUT_MS)] {
        match kill(Pid::from_raw(-1), signal) {
            Err(Errno::ESRCH) => return,
            _ if wait_for_all(now_ms() + timeout_ms) => return,
            _ => state.console.line(&format!(
                "processes still running {} s after {}",
                timeout_ms / 1000,
                signal.as_str()
            )),
        }
    }
}

/// Waits for all processes to exit; returns false on timeout. All processes descend from PID 1, so checking for
/// children is enough. kill(-1, 0) would also find kernel threads.
fn wait_for_all(deadline: u64) -> bool {
    let Ok(signals) = signals::Signals::open() else { return false };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loop_devices_below_var_are_thawed() {
        for (source, target, want) in [
            ("/dev/loop1024", "/var/lib/kubelet/plugins/a", true),
            ("/dev/loop3", "/var", false),
            ("/dev/loop0", "/", false),
            ("/dev/vda", "/var/lib/kubelet/pods/a", false),
        ] {
            assert_eq!(is_volume(source, Path::new(target)), want, "{target}");
        }
    }
}
