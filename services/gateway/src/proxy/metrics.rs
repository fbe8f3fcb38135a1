//! The proxy's metrics. Their labels come from objects, never from requests.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use daemon::metrics::{Histogram, Kind, Page};
use http::StatusCode;

const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// The counts for each of [`CLASSES`], and the durations.
type Requests = ([u64; 5], Histogram);

#[derive(Default)]
pub struct Metrics {
    /// By the source of the rule, which is empty for requests that match none.
    routes: RefCell<BTreeMap<Arc<str>, Requests>>,
    pub refused: Cell<u64>,
}

impl Metrics {
    /// Keeps the figures of exactly these sources.
    pub fn retain(&self, sources: &BTreeSet<Arc<str>>) {
        let mut before = self.routes.take();
        let figures = sources.iter().cloned().chain(["".into()]).map(|source| {
            let figures = before.remove(&source).unwrap_or_else(|| ([0; 5], Histogram::exponential(0.001, 4.0, 8)));
            (source, figures)
        });
        self.routes.replace(figures.collect());
    }

    pub fn count(&self, source: &str, status: StatusCode, elapsed: Duration) {
        if let Some((classes, durations)) = self.routes.borrow_mut().get_mut(source) {
            classes[usize::from(status.as_u16() / 100 - 1).min(4)] += 1;
            durations.observe(elapsed.as_secs_f64());
        }
    }

    pub fn page(&self, connections: usize, shed: u64) -> String {
        let (mut page, routes) = (Page::default(), self.routes.borrow());
        let name = "gateway_requests_total";
        page.family(name, Kind::Counter, "Requests, by route and class of status.");
        for (route, (classes, _)) in routes.iter() {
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
        page.single("gateway_connections_refused_total", Kind::Counter, help, self.refused.get());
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
