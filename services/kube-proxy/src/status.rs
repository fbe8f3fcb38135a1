//! The proxy's sync status, served as `/healthz` for load balancers, `/livez` for liveness probes, and `/metrics`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use daemon::metrics::{CONTENT_TYPE, Histogram, Kind, Page};
use http::StatusCode;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::server::{HttpResponse, response};

/// The proxy is unhealthy if a change stays pending this long: twice upstream's sync period.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);
const TEXT: &str = "text/plain; charset=utf-8";
/// Label of all metrics that upstream keeps per IP family.
const IPV4: &[(&str, &str)] = &[("ip_family", "IPv4")];

#[derive(Debug)]
pub struct Status(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Time of the last successful sync; initially the start time.
    updated: Timestamp,
    /// Time at which a sync was last requested.
    queued: Timestamp,
    /// Time of the oldest change that is not applied yet.
    pending: Option<Instant>,
    node_eligible: bool,
    /// Durations of syncs in seconds.
    syncs: Histogram,
    sync_failures: u64,
    deleted_flows: u64,
    /// Responses to health checks by endpoint (`healthz`, `livez`) and status code.
    probes: BTreeMap<(&'static str, u16), u64>,
}

impl Status {
    /// Starts out healthy, with the node not yet eligible.
    pub fn new() -> Self {
        let now = Timestamp::now();
        Status(Mutex::new(State {
            updated: now,
            queued: now,
            pending: None,
            node_eligible: false,
            syncs: Histogram::exponential(0.001, 2.0, 15),
            sync_failures: 0,
            deleted_flows: 0,
            probes: BTreeMap::new(),
        }))
    }

    pub fn set_node_eligible(&self, eligible: bool) {
        self.0.lock().node_eligible = eligible;
    }

    /// Records that a sync is needed.
    pub fn queued(&self) {
        let mut state = self.0.lock();
        state.queued = Timestamp::now();
        state.pending.get_or_insert_with(Instant::now);
    }

    /// Records a successful sync and its duration.
    pub fn updated(&self, took: Duration) {
        let mut state = self.0.lock();
        (state.updated, state.pending) = (Timestamp::now(), None);
        state.syncs.observe(took.as_secs_f64());
    }

    /// Counts a rule set that could not be applied.
    pub fn sync_failed(&self) {
        self.0.lock().sync_failures += 1;
    }

    /// Counts deleted conntrack entries.
    pub fn flows_deleted(&self, flows: usize) {
        self.0.lock().deleted_flows += flows as u64;
    }

    /// Returns false if a change has been pending for [`SYNC_TIMEOUT`].
    pub fn is_healthy(&self) -> bool {
        self.0.lock().pending.is_none_or(|since| since.elapsed() < SYNC_TIMEOUT)
    }

    /// Handles a request on the health port, in upstream's format.
    pub fn handle_health(&self, path: &str) -> HttpResponse {
        let is_healthy = self.is_healthy();
        let (mut health, is_ok, probe) = match path {
            "/healthz" => {
                let node_eligible = self.0.lock().node_eligible;
                (json!({"nodeEligible": node_eligible}), is_healthy && node_eligible, "healthz")
            }
            "/livez" => (json!({}), is_healthy, "livez"),
            _ => return not_found(),
        };
        let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        *self.0.lock().probes.entry((probe, status.as_u16())).or_default() += 1;
        let (updated, now) = (self.0.lock().updated.to_string(), Timestamp::now().to_string());
        health["healthy"] = is_healthy.into();
        health["status"] = json!({"IPv4": {"lastUpdated": updated, "healthy": is_healthy}});
        // Report the current time while healthy, or clients would mistake an idle proxy for a hung one.
        health["lastUpdated"] = Value::String(if is_ok { now.clone() } else { updated });
        health["currentTime"] = now.into();
        response(status, "application/json", health.to_string())
    }

    /// Handles a request on the metrics port.
    pub fn handle_metrics(&self, path: &str) -> HttpResponse {
        let text = match path {
            "/healthz" => "ok".to_owned(),
            "/proxyMode" => "nftables".to_owned(),
            "/metrics" => return response(StatusCode::OK, CONTENT_TYPE, self.metrics()),
            _ => return not_found(),
        };
        response(StatusCode::OK, TEXT, text)
    }

    /// Renders the metrics, with upstream's names.
    fn metrics(&self) -> String {
        const DURATION: &str = "kubeproxy_sync_proxy_rules_duration_seconds";
        let state = self.0.lock();
        let mut page = Page::default();
        page.family(DURATION, Kind::Histogram, "Time to apply service rules, in seconds.");
        page.histogram(DURATION, IPV4, &state.syncs);
        for (name, kind, help, value) in [
            (
                "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
                Kind::Gauge,
                "Unix time of the last successful sync.",
                state.updated.as_duration().as_secs_f64(),
            ),
            (
                "kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds",
                Kind::Gauge,
                "Unix time at which a sync was last requested.",
                state.queued.as_duration().as_secs_f64(),
            ),
            (
                "kubeproxy_sync_proxy_rules_nftables_sync_failures_total",
                Kind::Counter,
                "Number of failed nftables syncs.",
                state.sync_failures as f64,
            ),
            (
                "kubeproxy_conntrack_reconciler_deleted_entries_total",
                Kind::Counter,
                "Number of stale conntrack entries deleted.",
                state.deleted_flows as f64,
            ),
        ] {
            page.family(name, kind, help);
            page.sample(name, IPV4, value);
        }
        for probe in ["healthz", "livez"] {
            let name = format!("kubeproxy_proxy_{probe}_total");
            page.family(&name, Kind::Counter, "Health check responses by status code.");
            for ((_, code), count) in state.probes.iter().filter(|((of, _), _)| *of == probe) {
                page.sample(&name, &[("code", &code.to_string())], count);
            }
        }
        page.process();
        page.into_text()
    }
}

fn not_found() -> HttpResponse {
    response(StatusCode::NOT_FOUND, TEXT, "404 page not found\n".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_reflects_sync_delay_and_node_state() {
        let late = Instant::now().checked_sub(SYNC_TIMEOUT).unwrap();
        for (name, pending, node_eligible, healthz, livez) in [
            ("up to date", None, true, 200, 200),
            ("a change has just come", Some(Instant::now()), true, 200, 200),
            ("rules that are late", Some(late), true, 503, 503),
            ("a node that goes", None, false, 503, 200),
        ] {
            let status = Status::new();
            status.set_node_eligible(node_eligible);
            status.0.lock().pending = pending;
            let code = |path| status.handle_health(path).status().as_u16();
            assert_eq!((code("/healthz"), code("/livez"), code("/")), (healthz, livez, 404), "{name}");
            let counted = format!("kubeproxy_proxy_healthz_total{{code=\"{healthz}\"}} 1\n");
            assert!(status.metrics().contains(&counted), "{name}: {}", status.metrics());
        }
    }

    #[test]
    fn metrics_have_upstreams_names() {
        let status = Status::new();
        status.queued();
        status.updated(Duration::from_millis(3));
        status.sync_failed();
        status.flows_deleted(2);
        let metrics = status.metrics();
        for line in [
            "kubeproxy_sync_proxy_rules_duration_seconds_bucket{ip_family=\"IPv4\",le=\"0.002\"} 0",
            "kubeproxy_sync_proxy_rules_duration_seconds_bucket{ip_family=\"IPv4\",le=\"0.004\"} 1",
            "kubeproxy_sync_proxy_rules_duration_seconds_bucket{ip_family=\"IPv4\",le=\"16.384\"} 1",
            "kubeproxy_sync_proxy_rules_nftables_sync_failures_total{ip_family=\"IPv4\"} 1",
            "kubeproxy_conntrack_reconciler_deleted_entries_total{ip_family=\"IPv4\"} 2",
        ] {
            assert!(metrics.lines().any(|found| found == line), "{line}: {metrics}");
        }
    }
}
