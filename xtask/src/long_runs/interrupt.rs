//! Ends a long run early without leaving its machines running. They are daemons, which outlive the test.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Result;
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::step;

/// The names of the clusters that scenarios make begin with one of these. The scenario `ui` uses `berlin`.
const TEST_CLUSTER_PREFIXES: [&str; 2] = ["e2e", "berlin"];

/// Returns a flag that the first SIGINT or SIGTERM sets. A second signal ends the process at once.
pub fn catch_signals() -> Result<Arc<AtomicBool>> {
    let received = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_default(signal, Arc::clone(&received))?;
        signal_hook::flag::register(signal, Arc::clone(&received))?;
    }
    Ok(received)
}

/// Starts a run. If `should_stop` becomes true, kills it and removes the test clusters that have appeared meanwhile.
pub fn run_until(run: &str, should_stop: &dyn Fn() -> bool) -> step::Outcome {
    let earlier = test_clusters();
    let outcome = step::run_command(run, "", step::cargo(run), should_stop);
    if should_stop() {
        println!("stopped: cargo {run}");
        for name in test_clusters().difference(&earlier) {
            step::run("down", "", &format!("down --name {name}"));
        }
    }
    outcome
}

fn test_clusters() -> BTreeSet<String> {
    let entries = image::workspace_root().join(".corten").read_dir().into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| TEST_CLUSTER_PREFIXES.iter().any(|prefix| name.starts_with(prefix))).collect()
}
