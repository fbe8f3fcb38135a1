//! The interface of the `telemetry` service: its settings, the requests and responses of its port, and a parser for
//! Prometheus's text format.
//!
//! This crate must never do I/O. The API server authorizes users and forwards their queries to the nodes. A node does
//! not filter by user, so a client that may use its port can read all data of that node. Start reading at [`path`].

pub mod alerts;
pub mod exposition;
pub mod logs;
pub mod series;
pub mod settings;
pub mod usage;

mod rfc3339;

pub use settings::Settings;

/// The API group in which the API server offers series, logs and alerts.
pub const GROUP: &str = "telemetry.corten.dev";
/// The HTTPS port of `telemetry` on every node. It serves with the kubelet's certificate.
pub const PORT: u16 = 10261;
/// A Unix socket that serves the same paths as [`PORT`], in plain HTTP and without authentication. `machined` uses the
/// socket, which works even while Kubernetes is down.
pub const SOCKET: &str = "/run/corten/telemetry.sock";
/// Holds `history/`, `remote-write/`, `logs/` and `alerts/`.
pub const DATA_DIRECTORY: &str = "/var/lib/telemetry";

/// The URL paths of [`PORT`]. Queries are sent as JSON with POST. An invalid query gets status 400 and a plain message.
pub mod path {
    /// Takes a [`Query`](crate::usage::Query) and gives a [`Report`](crate::usage::Report).
    pub const USAGE: &str = "/usage";
    /// Takes a [`Query`](crate::series::Query) and gives a list of [`Series`](crate::series::Series).
    pub const SERIES: &str = "/series";
    /// Takes a [`Query`](crate::logs::Query) and streams one [`Line`](crate::logs::Line) per line, oldest first.
    pub const LOGS: &str = "/logs";
    /// A GET gives the [`Alert`](crate::alerts::Alert)s that fire.
    pub const ALERTS: &str = "/alerts";
}

/// The loopback ports on which these services expose the metrics of their controllers on control-plane machines.
pub mod metrics_port {
    pub const LOCAL_STORAGE: u16 = 10276;
    pub const METAL_CONTROLLER_MANAGER: u16 = 10277;
}

/// How `telemetry` on a control-plane machine reaches the VictoriaMetrics instance on that machine.
pub mod victoria_metrics {
    pub const ADDRESS: &str = "127.0.0.1:10263";
    pub const DATA_DIRECTORY: &str = "/var/lib/victoria-metrics";
    pub const USER: &str = "telemetry";
    /// The password keeps out other processes that can connect to loopback. The file exists only while VictoriaMetrics
    /// is enabled.
    pub const PASSWORD_FILE: &str = "/run/corten/victoria-metrics.password";
}

/// The values of the label `job`, by which kube-prometheus's rules select series. A pod cannot choose its own job.
pub mod job {
    pub const API_SERVER: &str = "apiserver";
    pub const CONTROLLER_MANAGER: &str = "kube-controller-manager";
    pub const DEVICE_MANAGER: &str = "device-manager";
    pub const DNS: &str = "coredns";
    pub const GATEWAY: &str = "gateway";
    pub const KUBELET: &str = "kubelet";
    pub const KUBE_STATE: &str = "kube-state-metrics";
    pub const LOCAL_STORAGE: &str = "local-storage";
    pub const MACHINED: &str = "machined";
    pub const METAL_CONTROLLER_MANAGER: &str = "metal-controller-manager";
    pub const NODE: &str = "node-exporter";
    /// Pods with the annotation `prometheus.io/scrape`.
    pub const PODS: &str = "kubernetes-pods";
    pub const PROXY: &str = "kube-proxy";
    pub const SCHEDULER: &str = "kube-scheduler";
    pub const STORE: &str = "kube-etcd";
    pub const TELEMETRY: &str = "telemetry";
}
