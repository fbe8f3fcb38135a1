//! Probe results, written by the probe workers and read by pod sync and status generation.

use std::collections::{HashMap, HashSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedProbe {
    Liveness,
    Startup,
}

/// A pod's probe results by container ID.
#[derive(Clone, Debug, Default)]
pub struct ProbeResults {
    /// Containers whose startup is complete.
    pub started: HashSet<String>,
    /// Containers whose readiness probe succeeds, or that have none.
    pub ready: HashSet<String>,
    /// Containers that must be restarted.
    pub failed: HashMap<String, FailedProbe>,
}
