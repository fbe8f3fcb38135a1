//! The rows of `cluster.telemetry` and `machine.logging`.

use super::{PEM, Row, row};

/// Lists rows, followed by those for the credentials in each list of servers.
macro_rules! with_credentials {
    ([$($list:literal),*], $($row:expr),* $(,)?) => {
        &[$($row,)* $(
            row(
                concat!($list, "[].headers"),
                "mapping",
                Some("none"),
                "HTTP headers to send with every request. Corten treats their values as secrets.",
                "{X-Scope-OrgID: production}",
            ),
            row(
                concat!($list, "[].bearerToken"),
                "string",
                Some("none"),
                "A bearer token to send with every request. You cannot combine it with `basicAuth`.",
                "secret",
            ),
            row(
                concat!($list, "[].basicAuth.username"),
                "string",
                None,
                "The username for HTTP basic authentication.",
                "corten",
            ),
            row(
                concat!($list, "[].basicAuth.password"),
                "string",
                None,
                "The password for HTTP basic authentication.",
                "secret",
            ),
            row(
                concat!($list, "[].ca"),
                "PEM in base64",
                Some("the public CAs and `machine.trustedRoots`"),
                "The CA certificates that verify the server's certificate.",
                PEM,
            ),
        )*]
    };
}

const fn switch(path: &'static str, about: &'static str) -> Row {
    row(path, "boolean", Some("`false`"), about, "false")
}

const URL: &str = "`https://host[:port][/path]` or `http://host[:port][/path]`";
const TIME: &str = "duration from `1m` to `8760h`";
const SIZE: &str = "size from `16Mi` to `1Ti`";

pub(super) const ABOUT: &str = "\
This section configures the built-in monitoring. Every machine uses it. See [metrics](../observability/metrics.md),
[alerts](../observability/alerts.md), [logs](../observability/logs.md) and
[Prometheus](../observability/prometheus.md).";

pub(super) const ROWS: &[Row] = with_credentials![
    ["cluster.telemetry.remoteWrite", "cluster.telemetry.alerts.alertmanagers", "cluster.telemetry.alerts.webhooks"],
    switch(
        "cluster.telemetry.disabled",
        "Disables all features of this section and erases the data that they have stored. You cannot combine it\n\
         with VictoriaMetrics or with any server to send to, including those in `machine.logging`.",
    ),
    row(
        "cluster.telemetry.externalLabels",
        "mapping of at most 8 labels",
        Some("none"),
        "Labels that are added to the time series, alerts and log lines that leave the cluster.",
        "{cluster: production}",
    ),
    switch(
        "cluster.telemetry.metricsAPIs.disabled",
        "Stops serving `metrics.k8s.io` and `custom.metrics.k8s.io`, for example so that you can install\n\
         metrics-server. A change restarts the API server.",
    ),
    switch(
        "cluster.telemetry.scrapePods.disabled",
        "Disables the scraping of pods that have the annotation `prometheus.io/scrape`.",
    ),
    switch(
        "cluster.telemetry.history.disabled",
        "Erases the metrics history, and keeps in memory only the data that alerts and autoscalers need.",
    ),
    row("cluster.telemetry.history.retention", TIME, Some("`24h`"), "How long the metrics history is kept.", "48h",),
    row(
        "cluster.telemetry.history.size",
        SIZE,
        Some("`256Mi`"),
        "The maximum size of the metrics history on each machine.",
        "512Mi",
    ),
    row(
        "cluster.telemetry.remoteWrite",
        "list",
        Some("none"),
        "The servers that receive all time series through the Prometheus remote write protocol, version 1.0.",
        "- url: https://prometheus.example.com/api/v1/write\n  \
           basicAuth:\n    username: corten\n    password: secret\n\
         - url: https://mimir.example.com/api/v1/push\n  \
           bearerToken: secret\n  \
           headers: {X-Scope-OrgID: production}\n  \
           ca: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==",
    ),
    row(
        "cluster.telemetry.remoteWrite[].url",
        URL,
        None,
        "The full URL of the remote write endpoint, including its path.",
        "https://example.com/api/v1/write",
    ),
    switch(
        "cluster.telemetry.victoriaMetrics.enabled",
        "Runs VictoriaMetrics on the control plane nodes, as a data source for Grafana. Those nodes need the\n\
         VictoriaMetrics layer.",
    ),
    switch("cluster.telemetry.alerts.disabled", "Disables the built-in [alerts](../observability/alerts.md).",),
    row(
        "cluster.telemetry.alerts.alertmanagers",
        "list",
        Some("none"),
        "The Alertmanager instances to notify. Each one receives every alert.",
        "- url: https://alertmanager.example.com\n  basicAuth:\n    username: corten\n    password: secret",
    ),
    row(
        "cluster.telemetry.alerts.alertmanagers[].url",
        URL,
        None,
        "The base URL of the Alertmanager, without `/api/v2/alerts`.",
        "https://example.com",
    ),
    row(
        "cluster.telemetry.alerts.webhooks",
        "list",
        Some("none"),
        "The servers that receive alerts in Alertmanager's webhook format.",
        "- url: https://pager.example.com/hook\n  basicAuth:\n    username: corten\n    password: secret",
    ),
    row(
        "cluster.telemetry.alerts.webhooks[].url",
        URL,
        None,
        "The URL of the webhook. Corten treats it as a secret.",
        "https://example.com/hook",
    ),
    switch(
        "cluster.telemetry.logs.disabled",
        "Stops keeping the logs of deleted pods, and erases those that were kept.",
    ),
    row("cluster.telemetry.logs.retention", TIME, Some("`24h`"), "How long the logs of deleted pods are kept.", "72h"),
    row(
        "cluster.telemetry.logs.size",
        SIZE,
        Some("`512Mi`"),
        "The maximum size of the logs of deleted pods on each machine.",
        "2Gi",
    ),
];

pub(super) const LOGGING: &[Row] = with_credentials![
    ["machine.logging.destinations"],
    row(
        "machine.logging.destinations",
        "list",
        Some("none"),
        "The remote servers to which the machine forwards its logs.",
        "- endpoint: tcp://logs.example.com:5170\n\
         - endpoint: tls://syslog.example.com:6514\n  \
           format: syslog\n  \
           framing: octet_counting\n  \
           sources: [services, kernel, audit]\n\
         - endpoint: https://loki.example.com/loki/api/v1/push\n  \
           format: loki\n  \
           basicAuth:\n    username: corten\n    password: secret",
    ),
    row(
        "machine.logging.destinations[].endpoint",
        "URL",
        None,
        "The URL of the log server. For `json_lines` and `syslog`, use `tcp://host:port`, `tls://host:port` or\n\
         `udp://host:port`. For `loki` and `otlp`, use an `https://` or `http://` URL. If that URL has no path,\n\
         `/loki/api/v1/push` or `/v1/logs` is appended.",
        "tcp://logs.example.com:5170",
    ),
    row(
        "machine.logging.destinations[].format",
        "`json_lines`, `syslog`, `loki` or `otlp`",
        Some("`json_lines`"),
        "The protocol in which logs are sent: JSON lines, syslog, Loki's push API or OpenTelemetry (OTLP).",
        "json_lines",
    ),
    row(
        "machine.logging.destinations[].sources",
        "list of `services`, `kernel`, `pods` and `audit`",
        Some("`services` and `kernel` for `json_lines`, otherwise all four"),
        "The logs to send. Depending on the audit policy, the audit log can contain Secrets.",
        "[services, kernel]",
    ),
    row(
        "machine.logging.destinations[].framing",
        "`newline` or `octet_counting`",
        Some("`newline`"),
        "How `syslog` messages are separated over TCP or TLS. rsyslog accepts both values. In syslog-ng, the\n\
         `network()` source expects `newline`, and the `syslog()` source expects `octet_counting`.",
        "newline",
    ),
];
