//! The current CPU and memory usage of a node and its containers. The API server builds `metrics.k8s.io` from it.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Query {
    /// Limits the containers to one namespace. An empty name matches no container, so that only the node's usage is
    /// reported.
    pub namespace: Option<String>,
}

/// Measurements of the last few seconds. Anything that the node could not measure is left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub node: Option<Usage>,
    pub containers: Vec<ContainerUsage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerUsage {
    pub namespace: String,
    pub pod: String,
    pub container: String,
    pub usage: Usage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    /// The end of the measurement window, by the node's clock.
    #[serde(with = "crate::rfc3339")]
    pub time: Timestamp,
    pub window_millis: u64,
    /// The average CPU usage over the window.
    pub nano_cores: u64,
    pub working_set_bytes: u64,
    pub swap_bytes: Option<u64>,
}
