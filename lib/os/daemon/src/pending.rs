//! Tells the machine's health check since when a service owes the kernel a change of its rules.
//!
//! The note is a file, so that it can be read while the service is stuck, and outlasts its restarts.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

/// Returns the path of a service's note, which holds the seconds from the boot to the oldest pending change.
pub fn path(service: &str) -> String {
    format!("/run/corten/{service}.pending")
}

/// Notes that a change is pending, unless an older one is. The rules matter more than the note, so this cannot fail.
pub fn begin(service: &str) {
    if let Ok(mut file) = File::create_new(path(service)) {
        let _ = file.write_all(linux::clock::since_boot().as_secs().to_string().as_bytes());
    }
}

/// Notes that all changes are in force.
pub fn end(service: &str) {
    let _ = fs::remove_file(path(service));
}

/// Reads the age of a note. Returns `None` if nothing is pending.
pub fn age(marker: &Path) -> Option<Duration> {
    let since = Duration::from_secs(fs::read_to_string(marker).ok()?.parse().ok()?);
    Some(linux::clock::since_boot().saturating_sub(since))
}
