//! Keeps PID 1 working while machined has frozen the file systems for a hypervisor's snapshot.
//!
//! A write to a frozen file system waits for the thaw. If PID 1 waited like that and machined died, nobody would be
//! left to thaw. During a freeze, PID 1 therefore leaves the services' output in their pipes, and it thaws the file
//! systems if machined exits or does not end the freeze in time.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use init_api::{FROZEN, THAWED_BY_INIT};

use crate::console::Console;

/// How often PID 1 checks whether a freeze has ended. It polls only during a freeze, and
/// thus needs no message from a machined that may have died.
pub const CHECK_INTERVAL_MS: u64 = 200;
/// machined ends a freeze after 60 seconds. If it is killed while one of its threads waits for a frozen file system, it
/// can neither do that nor exit.
const TIMEOUT_MS: u64 = 70_000;

/// Measures how long a freeze has lasted.
#[derive(Default)]
pub struct Timer {
    started_ms: Option<u64>,
}

impl Timer {
    /// Must be called regularly during a freeze, and once after it.
    pub fn has_expired(&mut self, is_frozen: bool, now_ms: u64) -> bool {
        self.started_ms = is_frozen.then(|| self.started_ms.unwrap_or(now_ms));
        self.started_ms.is_some_and(|started_ms| now_ms - started_ms >= TIMEOUT_MS)
    }
}

pub fn is_frozen() -> bool {
    Path::new(FROZEN).exists()
}

/// Thaws the file systems that machined has left frozen, if there are any.
pub fn thaw(console: &mut Console) {
    let Ok(list) = fs::read(FROZEN) else { return };
    for target in list.rsplit(|byte| *byte == 0).filter(|target| !target.is_empty()) {
        if let Err(error) = linux::filesystem::thaw(Path::new(OsStr::from_bytes(target))) {
            console.line(&error.to_string());
        }
    }
    if let Err(error) = fs::rename(FROZEN, THAWED_BY_INIT) {
        console.line(&format!("{FROZEN}: {error}"));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_freeze_gets_the_whole_timeout() {
        let mut timer = super::Timer::default();
        for (seconds, is_frozen, expected) in
            [(100, true, false), (160, true, false), (161, false, false), (175, true, false), (245, true, true)]
        {
            assert_eq!(timer.has_expired(is_frozen, seconds * 1000), expected, "{seconds}");
        }
    }
}
