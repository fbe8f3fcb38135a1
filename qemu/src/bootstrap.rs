//! Founds a test cluster on its first node.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::artifacts::Artifacts;
use crate::cluster::Cluster;
use crate::kubectl::{cortenctl, output};

/// Console message of a control plane that has found no cluster.
pub const WAITS: &str = "waiting for: cortenctl bootstrap";
/// The boot stands still meanwhile, and a look at the size of a file costs nothing.
const CONSOLE_INTERVAL: Duration = Duration::from_millis(5);

/// Bootstraps the first node unless it is a member. With several control planes that happens only once, since a first
/// node that has lost its data must join the others.
pub fn ensure(cluster: &Cluster, image: &Artifacts) -> Result<()> {
    let marker = cluster.folder.join("bootstrapped");
    if cluster.control_planes().count() > 1 && marker.exists() {
        return Ok(());
    }
    let node = cluster.control_plane().machine_endpoint();
    match output(cortenctl(cluster, &image.cortenctl()).args(["-n", &node, "bootstrap"])) {
        Err(error) if !error.to_string().contains("already a member") => Err(error),
        _ => fs::write(&marker, "").with_context(|| marker.display().to_string()),
    }
}

/// Runs `wait`, and meanwhile bootstraps the first node as soon as its console asks for it. Polling the machine API
/// alone would be late by seconds: a connection to a machine that is still booting hangs.
pub(crate) fn promptly<T>(cluster: &Cluster, image: &Artifacts, wait: impl FnOnce() -> Result<T>) -> Result<T> {
    let console = cluster.console_log(cluster.control_plane());
    let is_over = AtomicBool::new(false);
    let size = || fs::metadata(&console).map_or(0, |metadata| metadata.len());
    let requests = || String::from_utf8_lossy(&fs::read(&console).unwrap_or_default()).matches(WAITS).count();
    let mut seen = size();
    let earlier = requests();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                let now = size();
                if std::mem::replace(&mut seen, now) != now && requests() > earlier {
                    // After a failure `wait` tries again, and reports the error.
                    return drop(ensure(cluster, image));
                }
                std::thread::sleep(CONSOLE_INTERVAL);
            }
        });
        let outcome = wait();
        is_over.store(true, Ordering::Relaxed);
        outcome
    })
}
