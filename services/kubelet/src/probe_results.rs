//! Probe results, written by the probe workers and read by pod sync and status generation.

use std::collections::{HashMap, HashSet};

/// Which probe condemned a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedProbe {
    /// The liveness probe.
    Liveness,
    /// The startup probe.
    Startup,
}

/// What the probes say, by container id.
#[derive(Clone, Debug, Default)]
pub struct Health {
    /// Containers whose startup is complete.
    pub started: HashSet<String>,
    /// Containers whose readiness probe succeeds, or that have none.
    pub ready: HashSet<String>,
    /// Containers that must be restarted.
    pub failed: HashMap<String, FailedProbe>,
}
