//! The proxy's sync status, served as `/healthz` for load balancers, `/livez` for liveness probes, and `/metrics`.

use std::collections::BTreeMap;

use client::metrics::HealthChecks;
use daemon::metrics::Page;
use http::{HeaderMap, StatusCode};
use jiff::Timestamp;
use netlink::nftables::Family;
use parking_lot::Mutex;
use serde_json::json;

use crate::metrics::{self, Metrics};
use crate::network::FAMILIES;
use daemon::http::{HttpResponse, metrics_response, response};

const TEXT: &str = "text/plain; charset=utf-8";

/// Starts out healthy, with the node not yet eligible.
#[derive(Debug, Default)]
pub struct Status(Mutex<State>, HealthChecks);

/// The kind of object that has changed.
pub const SERVICE: &str = "service";
pub const ENDPOINT: &str = "endpoint";

#[derive(Debug, Default)]
struct State {
    families: BTreeMap<Family, Metrics>,
    is_node_eligible: bool,
    /// Changes by kind of object: all of them, and those that are not applied yet.
    changes: BTreeMap<&'static str, (u64, u64)>,
    /// Responses to health checks by endpoint (`healthz`, `livez`) and status code.
    probes: BTreeMap<(&'static str, u16), u64>,
}

impl State {
    /// Lists the families in use, by name.
    fn used(&self) -> Vec<(&'static str, &Metrics)> {
        let all = FAMILIES.iter().filter_map(|(family, name)| Some((*name, self.families.get(family)?)));
        all.filter(|(_, metrics)| metrics.is_used).collect()
    }
}

impl Status {
    pub fn set_node_eligible(&self, is_eligible: bool) {
        self.0.lock().is_node_eligible = is_eligible;
    }

    pub fn record(&self, family: Family, change: impl FnOnce(&mut Metrics)) {
        change(self.0.lock().families.entry(family).or_default());
    }

    /// Counts a change of a [`SERVICE`] or an [`ENDPOINT`] slice.
    pub fn changed(&self, kind: &'static str) {
        let mut state = self.0.lock();
        let (all, pending) = state.changes.entry(kind).or_default();
        *all += 1;
        *pending += 1;
    }

    pub fn changes_applied(&self) {
        self.0.lock().changes.values_mut().for_each(|(_, pending)| *pending = 0);
    }

    /// Returns false if a change has been pending for [`metrics::SYNC_TIMEOUT`].
    pub fn is_healthy(&self) -> bool {
        self.0.lock().families.values().all(Metrics::is_healthy)
    }

    /// Handles a request on the health port, in upstream's format.
    pub fn handle_health(&self, path: &str) -> HttpResponse {
        let is_healthy = self.is_healthy();
        let mut state = self.0.lock();
        let (mut health, is_ok, probe) = match path {
            "/healthz" => {
                (json!({"nodeEligible": state.is_node_eligible}), is_healthy && state.is_node_eligible, "healthz")
            }
            "/livez" => (json!({}), is_healthy, "livez"),
            _ => return not_found(),
        };
        let status = if is_ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        *state.probes.entry((probe, status.as_u16())).or_default() += 1;
        let now = Timestamp::now();
        let families = state.used();
        for (family, metrics) in &families {
            health["status"][*family] =
                json!({"lastUpdated": metrics.updated.to_string(), "healthy": metrics.is_healthy()});
        }
        // Report the current time while healthy, or clients would mistake an idle proxy for a hung one.
        let updated = families.iter().map(|(_, metrics)| metrics.updated).max().filter(|_| !is_ok);
        health["healthy"] = is_healthy.into();
        health["lastUpdated"] = updated.unwrap_or(now).to_string().into();
        health["currentTime"] = now.to_string().into();
        response(status, "application/json", health.to_string())
    }

    /// Handles a request on the metrics port.
    pub fn handle_metrics(&self, path: &str, headers: &HeaderMap) -> HttpResponse {
        let text = match path {
            "/healthz" => {
                self.1.record("ping", "healthz", true);
                "ok".to_owned()
            }
            "/proxyMode" => "nftables".to_owned(),
            "/flagz" => return client::zpages::flagz(headers),
            "/statusz" => return client::zpages::statusz(headers, &["/healthz", "/metrics", "/proxyMode"]),
            "/metrics" => return metrics_response(headers, self.metrics()),
            "/metrics/slis" => return metrics_response(headers, self.1.page()),
            _ => return not_found(),
        };
        response(StatusCode::OK, TEXT, text)
    }

    /// Renders the metrics, with upstream's names.
    fn metrics(&self) -> String {
        let state = self.0.lock();
        let mut page = Page::default();
        metrics::render(&mut page, &state.used());
        for (kind, [total, unapplied]) in [(SERVICE, metrics::SERVICE_CHANGES), (ENDPOINT, metrics::ENDPOINT_CHANGES)] {
            let (all, pending) = state.changes.get(kind).copied().unwrap_or_default();
            page.single(total, all);
            page.single(unapplied, pending);
        }
        for (probe, metric) in metrics::PROBES {
            let name = page.family(metric);
            for ((_, code), count) in state.probes.iter().filter(|((of, _), _)| *of == probe) {
                page.sample(name, &[("code", &code.to_string())], count);
            }
        }
        drop(state);
        client::metrics::finish(page)
    }
}

fn not_found() -> HttpResponse {
    response(StatusCode::NOT_FOUND, TEXT, "404 page not found\n".to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::metrics::{SYNC_TIMEOUT, SyncKind};

    #[test]
    fn health_reflects_sync_delay_and_node_state() {
        let late = Instant::now().checked_sub(SYNC_TIMEOUT).unwrap();
        for (name, pending, is_eligible, healthz, livez) in [
            ("up to date", None, true, 200, 200),
            ("a change has just come", Some(Instant::now()), true, 200, 200),
            ("rules that are late", Some(late), true, 503, 503),
            ("a node that goes", None, false, 503, 200),
        ] {
            let status = Status::default();
            status.set_node_eligible(is_eligible);
            status.record(Family::Ip6, |metrics| metrics.pending = pending);
            let code = |path| status.handle_health(path).status().as_u16();
            assert_eq!((code("/healthz"), code("/livez"), code("/")), (healthz, livez, 404), "{name}");
            let counted = format!("kubeproxy_proxy_healthz_total{{code=\"{healthz}\"}} 1\n");
            assert!(status.metrics().contains(&counted), "{name}: {}", status.metrics());
        }
    }

    #[test]
    fn metrics_have_upstreams_names() {
        let status = Status::default();
        status.changed(SERVICE);
        status.record(Family::Ip, |metrics| metrics.synced(SyncKind::Unused, Duration::ZERO));
        status.record(Family::Ip6, |metrics| {
            metrics.synced(SyncKind::Partial, Duration::from_millis(3));
            metrics.sync_failed();
            metrics.programmed(Timestamp::now());
            metrics.flows_deleted(2, Duration::ZERO);
        });
        let metrics = status.metrics();
        for line in [
            r#"sync_proxy_rules_duration_seconds_bucket{ip_family="IPv6",le="0.002"} 0"#,
            r#"sync_proxy_rules_duration_seconds_bucket{ip_family="IPv6",le="16.384"} 1"#,
            r#"sync_partial_proxy_rules_duration_seconds_bucket{ip_family="IPv6",le="0.004"} 1"#,
            r#"sync_full_proxy_rules_duration_seconds_count{ip_family="IPv6"} 0"#,
            r#"network_programming_duration_seconds_bucket{ip_family="IPv6",le="300"} 1"#,
            r#"sync_proxy_rules_nftables_sync_failures_total{ip_family="IPv6"} 1"#,
            r#"conntrack_reconciler_deleted_entries_total{ip_family="IPv6"} 2"#,
            r#"sync_proxy_rules_no_local_endpoints_total{ip_family="IPv6",traffic_policy="external"} 0"#,
            "sync_proxy_rules_service_changes_pending 1",
            "sync_proxy_rules_endpoint_changes_total 0",
        ] {
            assert!(metrics.contains(&format!("\nkubeproxy_{line}\n")), "{line}: {metrics}");
        }
        assert!(!metrics.contains("IPv4"), "{metrics}");
    }
}
