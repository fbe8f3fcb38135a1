//! What machined tells `telemetry` about the machine configuration, in JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::series::Labels;

/// A part that is `None` is switched off, and its files are removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// Added to all series, lines and alerts that leave the cluster.
    pub external_labels: Labels,
    /// Whether pods with the annotation `prometheus.io/scrape` are scraped.
    pub scrape_pods: bool,
    /// Without it, only the recent samples that alerts and autoscalers need are kept, in memory.
    pub history: Option<Retention>,
    pub remote_write: Vec<Endpoint>,
    /// Whether the control planes run VictoriaMetrics.
    pub victoria_metrics: bool,
    pub alerts: Option<Alerts>,
    /// The keeping of logs beyond the life of their pods.
    pub logs: Option<Retention>,
    pub log_destinations: Vec<LogDestination>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            external_labels: Labels::new(),
            scrape_pods: true,
            history: Some(Retention::HISTORY),
            remote_write: Vec::new(),
            victoria_metrics: false,
            alerts: Some(Alerts::default()),
            logs: Some(Retention::LOGS),
            log_destinations: Vec::new(),
        }
    }
}

/// The oldest data goes when either bound is passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub seconds: u64,
    pub bytes: u64,
}

impl Retention {
    pub const HISTORY: Retention = Retention { seconds: 24 * 3600, bytes: 256 << 20 };
    pub const LOGS: Retention = Retention { seconds: 24 * 3600, bytes: 512 << 20 };
}

/// Somebody else's server.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// Without a password, so it can be logged. The scheme is `http` or `https`; for logs also `tcp`, `tls` or `udp`.
    pub url: String,
    /// Sent with every HTTP request. They hold the credentials.
    pub headers: BTreeMap<String, String>,
    /// Certificates in PEM that replace the machine's roots.
    pub ca: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alerts {
    /// Base URLs of Alertmanagers. Each gets every alert.
    pub alertmanagers: Vec<Endpoint>,
    /// Receivers of the message that Alertmanager's own webhooks send.
    pub webhooks: Vec<Endpoint>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogDestination {
    pub endpoint: Endpoint,
    pub format: LogFormat,
    pub sources: Vec<LogSource>,
    /// For syslog over a stream: a length before each message, instead of a newline after it (RFC 6587).
    pub octet_counting: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    JsonLines,
    Syslog,
    Loki,
    Otlp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogSource {
    Services,
    Kernel,
    Pods,
    Audit,
}
