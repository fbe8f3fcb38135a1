//! Implementations of [`Driver`].

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::cluster::DriverName;
use crate::driver::Driver;
use crate::wait::{Deadline, EXIT_TIMEOUT, START_TIMEOUT};

pub mod namespace;
mod qemu;

pub use self::qemu::Qemu;

pub fn driver(name: DriverName) -> &'static dyn Driver {
    match name {
        DriverName::Qemu => &Qemu,
        DriverName::Namespace => &namespace::Namespace,
    }
}

/// A background process tracked by a PID file. PIDs are reused, so the command line is checked too.
#[derive(Debug)]
pub struct PidFile {
    file: PathBuf,
    mark: String,
}

impl PidFile {
    /// `mark` must occur in the process's command line.
    pub fn new(file: PathBuf, mark: impl Into<String>) -> Self {
        PidFile { file, mark: mark.into() }
    }

    /// Starts a process that outlives this one, with its output in a new file.
    pub fn spawn(&self, mut command: Command, log: &Path) -> Result<()> {
        let log = fs::File::create(log).with_context(|| log.display().to_string())?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).process_group(0);
        self.store(command.spawn().with_context(|| format!("{command:?}"))?.id())
    }

    /// Records a new process and waits for its command line, which is briefly empty in /proc.
    pub fn store(&self, pid: u32) -> Result<()> {
        fs::write(&self.file, pid.to_string()).with_context(|| self.file.display().to_string())?;
        Deadline::after(START_TIMEOUT).until("the process to start", || Ok(self.pid().map(drop)))
    }

    /// Returns the PID if the process is running.
    pub fn pid(&self) -> Option<Pid> {
        let pid: i32 = fs::read_to_string(&self.file).ok()?.trim().parse().ok()?;
        let command = fs::read(Path::new("/proc").join(pid.to_string()).join("cmdline")).ok()?;
        String::from_utf8_lossy(&command).contains(&self.mark).then(|| Pid::from_raw(pid))
    }

    /// Kills the process and waits for it to exit.
    pub fn kill(&self) -> Result<()> {
        if let Some(pid) = self.pid() {
            kill(pid, Signal::SIGKILL).with_context(|| format!("process {pid}"))?;
            Deadline::after(EXIT_TIMEOUT).until("the process to exit", || Ok(self.pid().is_none().then_some(())))?;
        }
        let _ = fs::remove_file(&self.file);
        Ok(())
    }
}
