//! Metrics of etcd requests by operation and resource, with upstream's names.

use crate::metrics::LATENCY_BUCKETS;
use api_resources::resource::{Name, Resource};
use daemon::metrics::{Family, Histogram, Page};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Operation, group and resource.
type Key = (&'static str, Name, Name);

struct Requests {
    durations: Histogram,
    failures: u64,
}

#[derive(Default)]
pub struct EtcdMetrics(Mutex<BTreeMap<Key, Requests>>);

impl EtcdMetrics {
    pub fn record(&self, operation: &'static str, res: &Resource, took: Duration, failed: bool) {
        let mut all = self.0.lock();
        let requests = all
            .entry((operation, res.gvr.group.clone(), res.gvr.resource.clone()))
            .or_insert_with(|| Requests { durations: Histogram::with_bounds(&LATENCY_BUCKETS), failures: 0 });
        requests.durations.observe(took.as_secs_f64());
        requests.failures += u64::from(failed);
    }

    pub fn write(&self, page: &mut Page) {
        let all = self.0.lock();
        let name = page.family(Family::histogram(
            "etcd_request_duration_seconds",
            "Time that requests to the store take, by operation and resource.",
        ));
        for (key, requests) in all.iter() {
            page.histogram(name, &labels(key), &requests.durations);
        }
        let name = page.family(Family::counter(
            "etcd_request_errors_total",
            "Failed requests to the store, by operation and resource.",
        ));
        for (key, requests) in all.iter().filter(|(_, requests)| requests.failures > 0) {
            page.sample(name, &labels(key), requests.failures);
        }
        let name =
            page.family(Family::counter("etcd_requests_total", "Requests to the store, by operation and resource."));
        for (key, requests) in all.iter() {
            page.sample(name, &labels(key), requests.durations.count());
        }
    }
}

fn labels((operation, group, resource): &Key) -> [(&str, &str); 3] {
    [("group", group), ("operation", operation), ("resource", resource)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::lookup;

    #[test]
    fn failed_requests_record_latency() {
        let metrics = EtcdMetrics::default();
        let pods = lookup("", "v1", "pods").expect("a built-in resource");
        metrics.record("get", pods, Duration::from_millis(1), false);
        metrics.record("get", pods, Duration::from_secs(30), true);
        let mut page = Page::default();
        metrics.write(&mut page);
        let out = page.into_text();
        let labels = "group=\"\",operation=\"get\",resource=\"pods\"";
        for want in [
            format!("etcd_request_duration_seconds_bucket{{{labels},le=\"0.005\"}} 1"),
            format!("etcd_request_errors_total{{{labels}}} 1"),
            format!("etcd_requests_total{{{labels}}} 2"),
        ] {
            assert!(out.contains(&want), "{want} in {out}");
        }
    }
}
