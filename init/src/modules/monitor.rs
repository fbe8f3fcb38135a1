//! PID 1's side of the `hotplug` process: starts it, waits for the devices to settle, and relays its output.

use super::hotplug::SETTLED;
use crate::console::Console;
use crate::step::{Error, Outcome};
use crate::{logs, now_ms};
use linux::process::{self, Spawn};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

const PROGRAM: &str = "/usr/sbin/hotplug";
/// Lets the boot go on if a driver hangs. A RAID controller may take a minute to initialize.
const SETTLE_TIMEOUT_MS: u64 = 180_000;
/// A process that exits sooner is not restarted, since it would only fail again.
const MIN_LIFETIME_MS: u64 = 1_000;

/// The output of the process, whose end signals its exit. The process is reaped like an orphan.
pub struct Monitor {
    output: OwnedFd,
    /// The unterminated last line.
    partial: Vec<u8>,
    started_ms: u64,
}

impl Monitor {
    pub fn start() -> Result<Monitor, Error> {
        let (output, write) = process::output_pipe()?;
        Spawn { argv: vec![PROGRAM.into()], output: Some(write), oom_score_adj: -999, ..Spawn::default() }.start()?;
        Ok(Monitor { output, partial: Vec::new(), started_ms: now_ms() })
    }

    /// Blocks until the devices that are present at boot have their drivers, and returns the drivers' names.
    pub fn settle(&mut self, console: &mut Console) -> Outcome {
        let mut drivers = None;
        while let Some(left) = (self.started_ms + SETTLE_TIMEOUT_MS).checked_sub(now_ms()) {
            let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
            let _ = poll(&mut [PollFd::new(self.as_fd(), PollFlags::POLLIN)], timeout);
            for line in self.lines().ok_or_else(|| Error::Other(format!("{PROGRAM} exited")))? {
                match line.strip_prefix(SETTLED) {
                    Some(names) => drivers = Some(names.to_owned()),
                    None => console.line(&format!("hotplug: {line}")),
                }
            }
            if let Some(drivers) = drivers {
                return Ok(drivers);
            }
        }
        Err(Error::Other(format!("a driver is still loading after {} s", SETTLE_TIMEOUT_MS / 1000)))
    }

    /// Copies the available output to the console. Returns the monitor to poll from now on: a new one if the process
    /// has exited, and none if it cannot be restarted.
    pub fn relay(mut self, console: &mut Console) -> Option<Monitor> {
        if let Some(lines) = self.lines() {
            lines.iter().for_each(|line| console.line(&format!("hotplug: {line}")));
            return Some(self);
        }
        if now_ms() < self.started_ms + MIN_LIFETIME_MS {
            console.line("hotplug exited at once; new devices will get no drivers");
            return None;
        }
        console.line("hotplug exited, restarting it");
        Monitor::start().inspect_err(|error| console.line(&format!("hotplug: {error}"))).ok()
    }

    /// Reads the available lines, or returns `None` if the process has exited.
    fn lines(&mut self) -> Option<Vec<String>> {
        let mut chunk = [0; 1024];
        match process::read_available(&self.output, &mut chunk) {
            Ok(None) => Some(Vec::new()),
            Ok(Some(0)) | Err(_) => None,
            Ok(Some(length)) => Some(logs::complete_lines(&mut self.partial, &chunk[..length])),
        }
    }
}

impl AsFd for Monitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.output.as_fd()
    }
}
