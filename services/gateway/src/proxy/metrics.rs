//! The proxy's metrics. Their labels come from objects, never from requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use daemon::metrics::{Histogram, Kind, Page};
use http::StatusCode;
use parking_lot::{Mutex, RwLock};

const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// The counts for each of [`CLASSES`], and the durations.
type Requests = ([u64; 5], Histogram);

#[derive(Default)]
pub struct Metrics {
    /// By the source of the rule, which is empty for requests that match none.
    routes: RwLock<BTreeMap<Arc<str>, Mutex<Requests>>>,
    pub refused: AtomicU64,
}

impl Metrics {
    /// Keeps the figures of exactly these sources.
    pub fn retain(&self, sources: &BTreeSet<Arc<str>>) {
        let mut routes = self.routes.write();
        routes.retain(|source, _| source.is_empty() || sources.contains(source));
        for source in sources.iter().cloned().chain(["".into()]) {
            routes.entry(source).or_insert_with(|| Mutex::new(([0; 5], Histogram::exponential(0.001, 4.0, 8))));
        }
    }

    pub fn count(&self, source: &str, status: StatusCode, elapsed: Duration) {
        if let Some(requests) = self.routes.read().get(source) {
            let (classes, durations) = &mut *requests.lock();
            classes[usize::from(status.as_u16() / 100 - 1).min(4)] += 1;
            durations.observe(elapsed.as_secs_f64());
        }
    }

    pub fn page(&self, connections: usize, shed: u64) -> String {
        let routes: Vec<_> =
            self.routes.read().iter().map(|(route, requests)| (Arc::clone(route), requests.lock().clone())).collect();
        let mut page = Page::default();
        let name = "gateway_requests_total";
        page.family(name, Kind::Counter, "Requests, by route and class of status.");
        for (route, (classes, _)) in &routes {
            for (class, count) in CLASSES.iter().zip(classes).filter(|(_, count)| **count > 0) {
                page.sample(name, &[("route", route), ("code", class)], count);
            }
        }
        let name = "gateway_request_duration_seconds";
        page.family(name, Kind::Histogram, "Time from a request's head to that of its response.");
        for (route, (_, durations)) in routes.iter().filter(|(_, (_, durations))| durations.count() > 0) {
            page.histogram(name, &[("route", route)], durations);
        }
        page.single("gateway_connections", Kind::Gauge, "Open connections of clients.", connections);
        let help = "Connections that were closed at once because of a limit.";
        page.single("gateway_connections_refused_total", Kind::Counter, help, self.refused.load(Ordering::Relaxed));
        page.single(
            "gateway_connections_shed_total",
            Kind::Counter,
            "Connections that were closed to make room.",
            shed,
        );
        page.process();
        page.into_text()
    }
}
