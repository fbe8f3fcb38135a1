//! Handles the interruption of `cargo long-runs`. The machines of a test cluster are daemons that outlive a killed
//! test, so this module also finds and removes the clusters that killed tests have left behind.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::step;

/// The names of the clusters that scenarios make begin with one of these. The scenario `ui` uses `berlin`.
const TEST_CLUSTER_PREFIXES: [&str; 2] = ["e2e", "berlin"];

/// Returns a flag that SIGHUP, SIGINT and SIGTERM set. A second SIGINT or SIGTERM ends the process at once.
pub fn catch_signals() -> Result<Arc<AtomicBool>> {
    let received = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // This handler runs first, and ends the process if an earlier signal has already set the flag.
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&received))?;
        signal_hook::flag::register(signal, Arc::clone(&received))?;
    }
    // SIGHUP must set the flag too, because the tests have their own process groups and do not receive it. A second
    // SIGHUP does not end the process, since one hangup may be delivered twice. If stderr is not a terminal, as under
    // `nohup`, no handler is installed, so that the signal stays ignored.
    if io::stderr().is_terminal() {
        signal_hook::flag::register(SIGHUP, Arc::clone(&received))?;
    }
    Ok(received)
}

/// Removes the test clusters that have appeared since [`test_clusters`] returned `earlier`.
pub fn remove_test_clusters_except(checkout: &Path, earlier: &BTreeSet<String>) {
    for name in test_clusters(checkout).difference(earlier) {
        let output_prefix = "";
        step::run("down", output_prefix, &format!("down --name {name}"));
    }
}

/// Returns the names of the clusters that scenarios have made in a checkout.
pub fn test_clusters(checkout: &Path) -> BTreeSet<String> {
    let entries = checkout.join(".corten").read_dir().into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| TEST_CLUSTER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))).collect()
}
