//! The configuration file of `telemetry`. machined derives it from the machine configuration and writes it as JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::series::Labels;

/// A feature whose field is `None` is disabled, and `telemetry` removes its files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// Added to all series, lines and alerts that leave the cluster.
    pub external_labels: Labels,
    /// Whether pods with the annotation `prometheus.io/scrape` are scraped.
    pub scrape_pods: bool,
    /// How long metrics are kept on disk. If `None`, only the recent samples that alerts and autoscalers need are kept,
    /// in memory.
    pub history: Option<Retention>,
    pub remote_write: Vec<Endpoint>,
    /// Whether the control planes run VictoriaMetrics.
    pub victoria_metrics: bool,
    pub alerts: Option<Alerts>,
    /// How long logs are kept after their pods have been deleted.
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

/// Limits on age and size. The oldest data is deleted when either limit is exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    pub seconds: u64,
    pub bytes: u64,
}

impl Retention {
    pub const HISTORY: Retention = Retention { seconds: 24 * 3600, bytes: 256 << 20 };
    pub const LOGS: Retention = Retention { seconds: 24 * 3600, bytes: 512 << 20 };
}

/// An external server to which samples, log lines or alerts are sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// The URL contains no password, so it can be logged. The scheme is `http` or `https`, and for logs also `tcp`,
    /// `tls` or `udp`.
    pub url: String,
    /// Headers that are sent with every HTTP request. They hold the credentials.
    pub headers: BTreeMap<String, String>,
    /// CA certificates in PEM. If set, they are trusted instead of the machine's root certificates.
    pub ca: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Alerts {
    /// Base URLs of Alertmanagers. Each gets every alert.
    pub alertmanagers: Vec<Endpoint>,
    /// Webhooks that receive alerts directly, in the message format of Alertmanager's webhooks.
    pub webhooks: Vec<Endpoint>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogDestination {
    pub endpoint: Endpoint,
    pub format: LogFormat,
    pub sources: Vec<LogSource>,
    /// For syslog over TCP or TLS: prefix each message with its length instead of ending it with a newline (RFC 6587).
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
