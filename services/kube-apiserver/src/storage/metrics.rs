//! Metrics of etcd requests by operation and resource, with upstream's names.

use crate::metrics::{Histogram, LATENCY_BUCKETS, family, line};
use api_resources::resource::{Name, Resource};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// Operation, group and resource.
type Key = (&'static str, Name, Name);

/// Latency histogram and error count per key.
#[derive(Default)]
pub struct EtcdMetrics(Mutex<BTreeMap<Key, (Histogram<23>, u64)>>);

impl EtcdMetrics {
    pub fn record(&self, operation: &'static str, res: &Resource, took: Duration, failed: bool) {
        let mut all = self.0.lock();
        let (durations, failures) =
            all.entry((operation, res.gvr.group.clone(), res.gvr.resource.clone())).or_default();
        durations.observe(&LATENCY_BUCKETS, took.as_secs_f64());
        *failures += u64::from(failed);
    }

    pub fn text(&self, out: &mut String) {
        let labels = |(operation, group, resource): &Key| {
            format!("group=\"{group}\",operation=\"{operation}\",resource=\"{resource}\"")
        };
        let all = self.0.lock();
        family(out, "etcd_request_duration_seconds", "histogram", "Time that requests to the store take.");
        for (key, (durations, _)) in all.iter() {
            durations.text(out, "etcd_request_duration_seconds", &labels(key), &LATENCY_BUCKETS);
        }
        family(out, "etcd_request_errors_total", "counter", "Failed requests to the store.");
        for (key, (_, failures)) in all.iter().filter(|(_, (_, failures))| *failures > 0) {
            line(out, "etcd_request_errors_total", &labels(key), failures);
        }
        family(out, "etcd_requests_total", "counter", "Requests to the store.");
        for (key, (durations, _)) in all.iter() {
            line(out, "etcd_requests_total", &labels(key), durations.count());
        }
    }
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
        let mut out = String::new();
        metrics.text(&mut out);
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
