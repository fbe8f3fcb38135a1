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
                "Headers of every HTTP request. Their values are treated as secrets.",
                "{X-Scope-OrgID: production}",
            ),
            row(concat!($list, "[].bearerToken"), "string", Some("none"), "A token; excludes `basicAuth`.", "secret"),
            row(concat!($list, "[].basicAuth.username"), "string", None, "The user of basic authentication.", "corten"),
            row(concat!($list, "[].basicAuth.password"), "string", None, "That user's password.", "secret"),
            row(
                concat!($list, "[].ca"),
                "PEM in base64",
                Some("the public CAs and `machine.trustedRoots`"),
                "Certificate authorities of the server.",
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

pub(super) const ABOUT: &str = "Every machine uses this section. See [observability](../observability/metrics.md).";

pub(super) const ROWS: &[Row] = with_credentials![
    ["cluster.telemetry.remoteWrite", "cluster.telemetry.alerts.alertmanagers", "cluster.telemetry.alerts.webhooks"],
    switch(
        "cluster.telemetry.disabled",
        "Whether to switch off all of the below and erase what it has kept. It excludes VictoriaMetrics and every\n\
         server to send to, also those of `machine.logging`.",
    ),
    row(
        "cluster.telemetry.externalLabels",
        "mapping of at most 8 labels",
        Some("none"),
        "Added to the series, alerts and log lines that leave the cluster.",
        "{cluster: production}",
    ),
    switch(
        "cluster.telemetry.metricsAPIs.disabled",
        "Whether to stop serving `metrics.k8s.io` and `custom.metrics.k8s.io`. A change restarts the API server.",
    ),
    switch("cluster.telemetry.scrapePods.disabled", "Whether to ignore the annotation `prometheus.io/scrape` of pods."),
    switch(
        "cluster.telemetry.history.disabled",
        "Whether to erase the history of series, and keep in memory only what alerts and autoscalers need.",
    ),
    row("cluster.telemetry.history.retention", TIME, Some("`24h`"), "How long series are kept.", "48h"),
    row("cluster.telemetry.history.size", SIZE, Some("`256Mi`"), "The most that they take on each machine.", "512Mi"),
    row(
        "cluster.telemetry.remoteWrite",
        "list",
        Some("none"),
        "Servers that receive all series by Prometheus's remote write 1.0.",
        "- url: https://prometheus.example.com/api/v1/write\n  \
           basicAuth:\n    username: corten\n    password: secret\n\
         - url: https://mimir.example.com/api/v1/push\n  \
           bearerToken: secret\n  \
           headers: {X-Scope-OrgID: production}\n  \
           ca: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCg==",
    ),
    row("cluster.telemetry.remoteWrite[].url", URL, None, "The whole address.", "https://example.com/api/v1/write"),
    switch(
        "cluster.telemetry.victoriaMetrics.enabled",
        "Whether the control planes run VictoriaMetrics, for Grafana. They need its layer.",
    ),
    switch("cluster.telemetry.alerts.disabled", "Whether to switch off the built-in alerts."),
    row(
        "cluster.telemetry.alerts.alertmanagers",
        "list",
        Some("none"),
        "Alertmanagers, each of which gets every alert.",
        "- url: https://alertmanager.example.com\n  basicAuth:\n    username: corten\n    password: secret",
    ),
    row("cluster.telemetry.alerts.alertmanagers[].url", URL, None, "Without `/api/v2/alerts`.", "https://example.com"),
    row(
        "cluster.telemetry.alerts.webhooks",
        "list",
        Some("none"),
        "Servers that get alerts in the form of Alertmanager's webhooks.",
        "- url: https://pager.example.com/hook\n  basicAuth:\n    username: corten\n    password: secret",
    ),
    row("cluster.telemetry.alerts.webhooks[].url", URL, None, "Treated as a secret.", "https://example.com/hook"),
    switch("cluster.telemetry.logs.disabled", "Whether to erase the logs of deleted pods, and keep no more of them."),
    row("cluster.telemetry.logs.retention", TIME, Some("`24h`"), "How long the logs of deleted pods are kept.", "72h"),
    row("cluster.telemetry.logs.size", SIZE, Some("`512Mi`"), "The most that they take on each machine.", "2Gi"),
];

pub(super) const LOGGING: &[Row] = with_credentials![
    ["machine.logging.destinations"],
    row(
        "machine.logging.destinations",
        "list",
        Some("none"),
        "Servers that receive the machine's logs.",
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
        "For `json_lines` and `syslog`: `tcp://host:port`, `tls://host:port` or `udp://host:port`. For `loki` and\n\
         `otlp`: an `https://` or `http://` address. One without a path gets `/loki/api/v1/push` or `/v1/logs`.",
        "tcp://logs.example.com:5170",
    ),
    row(
        "machine.logging.destinations[].format",
        "`json_lines`, `syslog`, `loki` or `otlp`",
        Some("`json_lines`"),
        "The protocol.",
        "json_lines",
    ),
    row(
        "machine.logging.destinations[].sources",
        "list of `services`, `kernel`, `pods` and `audit`",
        Some("the first two for `json_lines`, else all"),
        "The logs to send. Depending on its policy, the audit log contains Secrets.",
        "[services, kernel]",
    ),
    row(
        "machine.logging.destinations[].framing",
        "`newline` or `octet_counting`",
        Some("`newline`"),
        "What separates `syslog` messages over TCP or TLS. rsyslog takes both; syslog-ng's `network()` wants the\n\
         first, and its `syslog()` the second.",
        "newline",
    ),
];
