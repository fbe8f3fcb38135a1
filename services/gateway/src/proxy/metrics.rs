//! The gateway's Prometheus metrics. Label values come from Kubernetes objects, never from requests, so that clients
//! cannot create time series.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use daemon::metrics::{Family, Histogram, Page};
use http::StatusCode;
use parking_lot::{Mutex, RwLock};

const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// The kinds of objects that define HTTP routing rules. The object that a rule comes from is called the rule's
/// *source*.
const KINDS: [&str; 3] = ["Ingress", "HTTPRoute", "GRPCRoute"];

/// The metrics of one Ingress or route.
pub struct RouteMetrics {
    /// Counted on arrival, so that an autoscaler also sees the requests that an overloaded backend never answers.
    arrived: AtomicU64,
    responses: Mutex<Responses>,
}

#[derive(Clone)]
struct Responses {
    /// The number of responses in each of the status [`CLASSES`].
    by_class: [u64; 5],
    durations: Histogram,
}

impl RouteMetrics {
    pub fn count_response(&self, status: StatusCode, elapsed: Duration) {
        let mut responses = self.responses.lock();
        // A status above 599 counts as 5xx.
        responses.by_class[usize::from(status.as_u16() / 100 - 1).min(CLASSES.len() - 1)] += 1;
        responses.durations.observe(elapsed.as_secs_f64());
    }
}

#[derive(Default)]
pub struct Metrics {
    /// Keyed by source, in the form `KIND/NAMESPACE/NAME`. The empty key is for requests that match no rule.
    routes: RwLock<BTreeMap<Arc<str>, Arc<RouteMetrics>>>,
    /// The number of connections that were refused because their client had too many.
    pub refused: AtomicU64,
}

impl Metrics {
    /// Creates the metrics of new sources (Ingresses and routes), and removes those of all sources not listed.
    pub fn retain(&self, sources: &BTreeSet<Arc<str>>) {
        let mut routes = self.routes.write();
        routes.retain(|source, _| source.is_empty() || sources.contains(source));
        // The empty source, which counts the requests that match no rule, always exists.
        for source in sources.iter().cloned().chain(["".into()]) {
            routes.entry(source).or_insert_with(|| {
                // There are 8 buckets, from 1 ms up to about 16 s.
                let responses = Responses { by_class: [0; 5], durations: Histogram::exponential(0.001, 4.0, 8) };
                Arc::new(RouteMetrics { arrived: AtomicU64::new(0), responses: Mutex::new(responses) })
            });
        }
    }

    /// Counts a request, and returns where to count its response. `None` if the source is gone.
    pub fn count_request(&self, source: &str) -> Option<Arc<RouteMetrics>> {
        let route = Arc::clone(self.routes.read().get(source)?);
        route.arrived.fetch_add(1, Ordering::Relaxed);
        Some(route)
    }

    /// Renders the metrics. `shed` is the number of connections that were closed to make room for others.
    pub fn page(&self, connections: usize, shed: u64) -> String {
        let all = self.routes.read().clone();
        let mut page = Page::default();
        let family = page.family(Family::counter(
            "gateway_route_requests_total",
            "Requests received for an Ingress or a route, by kind, namespace and name.",
        ));
        for (source, route) in &all {
            if let [kind, namespace, name] = source.split('/').collect::<Vec<_>>()[..]
                && KINDS.contains(&kind)
            {
                let labels = [("kind", kind), ("name", name), ("namespace", namespace)];
                page.sample(family, &labels, route.arrived.load(Ordering::Relaxed));
            }
        }
        let routes: Vec<_> = all.iter().map(|(source, route)| (source, route.responses.lock().clone())).collect();
        let name = page.family(Family::counter(
            "gateway_requests_total",
            "Answered requests, by route and status code class, such as 2xx.",
        ));
        for (source, responses) in &routes {
            for (class, count) in CLASSES.iter().zip(&responses.by_class).filter(|(_, count)| **count > 0) {
                page.sample(name, &[("route", source), ("code", class)], count);
            }
        }
        let name = page.family(Family::histogram(
            "gateway_request_duration_seconds",
            "Time from a request's headers to the response's headers, by route.",
        ));
        for (source, responses) in &routes {
            if responses.durations.count() > 0 {
                page.histogram(name, &[("route", source)], &responses.durations);
            }
        }
        page.single(Family::gauge("gateway_connections", "Open client connections."), connections);
        let family = Family::counter(
            "gateway_connections_refused_total",
            "Connections that were closed immediately because of a connection limit.",
        );
        page.single(family, self.refused.load(Ordering::Relaxed));
        page.single(
            Family::counter(
                "gateway_connections_shed_total",
                "Connections that were closed to free capacity for new ones.",
            ),
            shed,
        );
        controller::metrics::write(&mut page);
        client::metrics::finish(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_counted_from_zero_for_as_long_as_it_exists() {
        let metrics = Metrics::default();
        let series = || -> Vec<String> {
            let page = metrics.page(0, 0);
            let samples = page.lines().filter_map(|line| line.strip_prefix("gateway_route_requests_total"));
            samples.map(str::to_owned).collect()
        };
        // A TLSRoute receives no HTTP requests, so it must get no series. Neither must the empty source.
        metrics.retain(&["GRPCRoute/n/idle", "Ingress/n/busy", "TLSRoute/n/opaque"].map(Arc::from).into());
        for source in ["Ingress/n/busy", "Ingress/n/busy", ""] {
            assert!(metrics.count_request(source).is_some());
        }
        let busy = r#"{kind="Ingress",name="busy",namespace="n"} 2"#;
        assert_eq!(series(), [r#"{kind="GRPCRoute",name="idle",namespace="n"} 0"#, busy]);
        metrics.retain(&["Ingress/n/busy".into()].into());
        assert!(metrics.count_request("GRPCRoute/n/idle").is_none());
        assert_eq!(series(), [busy]);
    }
}
