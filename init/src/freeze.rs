//! Keeps PID 1 working while machined has frozen the file systems for a hypervisor's snapshot.
//!
//! A write to a frozen file system waits for the thaw. If PID 1 waited like that and machined died, nobody would be
//! left to thaw. During a freeze, PID 1 therefore leaves the services' output in their pipes, and it thaws the file
//! systems if machined exits.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use init_api::{FROZEN, THAWED_BY_INIT};

use crate::console::Console;

/// How often PID 1 checks whether a freeze has ended.
pub const CHECK_INTERVAL_MS: u64 = 200;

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
