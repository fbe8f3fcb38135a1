//! Marker files that tell the machine's health check how long a service has been unable to apply its nftables rules.
//!
//! kube-proxy and pod-network create their marker before they change the rules, and remove it once the kernel has
//! accepted the change. machined reports a marker that gets too old. The marker is a file on tmpfs, so that it can be
//! read while the service is stuck and survives a restart of the service.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

/// Returns the path of a service's marker. The file holds the time of the oldest pending change, in seconds since boot.
pub fn path(service: &str) -> String {
    format!("/run/corten/{service}.pending")
}

/// Records that a change is pending, unless a marker exists already. Errors are ignored, because they must not keep the
/// service from applying its rules.
pub fn begin(service: &str) {
    if let Ok(mut file) = File::create_new(path(service)) {
        let _ = file.write_all(linux::clock::since_boot().as_secs().to_string().as_bytes());
    }
}

/// Records that all changes have been applied.
pub fn end(service: &str) {
    let _ = fs::remove_file(path(service));
}

/// Returns how long the oldest change has been pending, or `None` if there is no marker.
pub fn age(marker: &Path) -> Option<Duration> {
    let since = Duration::from_secs(fs::read_to_string(marker).ok()?.parse().ok()?);
    Some(linux::clock::since_boot().saturating_sub(since))
}
