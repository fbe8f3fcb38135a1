//! Drives a hardware watchdog (/dev/watchdog), which resets the machine unless its timer is restarted regularly.
#![allow(unsafe_code)]

use crate::{Error, Result};
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// `_IOWR('W', 6, int)` of linux/watchdog.h.
const WDIOC_SETTIMEOUT: libc::Ioctl = 0xc004_5706;

/// An armed watchdog. It keeps running if it is dropped or its process dies.
#[derive(Debug)]
pub struct Watchdog {
    file: File,
    path: PathBuf,
}

impl Watchdog {
    /// Opens the device, which arms it with the driver's timeout.
    ///
    /// # Errors
    /// ENOENT if there is no such device, EBUSY if it is open already.
    pub fn arm(path: &Path) -> Result<Watchdog> {
        let file = File::options().write(true).open(path).map_err(|e| Error::at("open", path, e))?;
        Ok(Watchdog { file, path: path.to_owned() })
    }

    /// Sets the timeout in whole seconds and returns the timeout that the hardware has chosen.
    ///
    /// # Errors
    /// EINVAL if the timeout is out of the hardware's range, EOPNOTSUPP if the driver cannot change it.
    pub fn set_timeout(&self, timeout: Duration) -> Result<Duration> {
        let mut seconds = libc::c_int::try_from(timeout.as_secs()).unwrap_or(libc::c_int::MAX);
        // SAFETY: the request reads and writes one int, which outlives the call.
        match unsafe { libc::ioctl(self.file.as_raw_fd(), WDIOC_SETTIMEOUT, &raw mut seconds) } {
            -1 => Err(Error::last("WDIOC_SETTIMEOUT", self.path.display().to_string())),
            _ => Ok(Duration::from_secs(seconds.unsigned_abs().into())),
        }
    }

    /// Restarts the timer.
    ///
    /// # Errors
    /// The driver has failed to reach the hardware, so the timer may still expire.
    pub fn feed(&self) -> Result<()> {
        self.write(b"\0")
    }

    /// Stops the timer by writing `V` before closing the device (the "magic close"). This has no effect if the driver
    /// was loaded with `nowayout`.
    ///
    /// # Errors
    /// The write has failed, and the timer may keep running. With `nowayout` it keeps running without an error.
    pub fn disarm(self) -> Result<()> {
        self.write(b"V")
    }

    fn write(&self, bytes: &[u8]) -> Result<()> {
        (&self.file).write_all(bytes).map_err(|e| Error::at("write", &self.path, e))
    }
}
