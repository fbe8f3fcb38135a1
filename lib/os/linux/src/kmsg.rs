//! Writes to the kernel log, so that `dmesg` shows the whole boot.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;

/// The syslog severities that are used here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    Error = 3,
    Warning = 4,
    Info = 6,
}

/// The kernel log, opened for writing.
#[derive(Debug)]
pub struct Kmsg(File);

impl Kmsg {
    /// Opens /dev/kmsg and lifts its rate limit per writer, which would drop lines at boot.
    ///
    /// # Errors
    /// The device is missing or may not be written, as in a container. A rate limit that remains is not an error.
    pub fn open() -> crate::Result<Kmsg> {
        let path = Path::new("/dev/kmsg");
        // Fails if the kernel's command line sets printk.devkmsg. The rate limit remains in this case.
        let _ = std::fs::write("/proc/sys/kernel/printk_devkmsg", "on\n");
        OpenOptions::new().write(true).open(path).map(Kmsg).map_err(|e| crate::Error::at("open", path, e))
    }

    /// Writes a line, cut to 900 characters because the kernel limits a record to about 1 KB. Errors are ignored, since
    /// there is nowhere to report them.
    pub fn line(&mut self, level: Level, tag: &str, text: &str) {
        let text: String = text.chars().take(900).collect();
        let _ = self.0.write_all(format!("<{}>{tag}: {text}\n", level as u8).as_bytes());
    }
}
