//! The `/metrics` page, with upstream's metric names.

use std::collections::BTreeMap;
use std::hash::Hash;

use client::WorkQueue;
use client::workqueue::Metrics;
use daemon::metrics::{Histogram, Kind, Page};
use parking_lot::Mutex;

/// Maps our queue names to upstream's. Queues that are not listed keep their names.
const UPSTREAM: [(&str, &str); 24] = [
    ("bootstrap-signer", "bootstrap_signer_queue"),
    ("clusterrole-aggregation", "ClusterRoleAggregator"),
    ("disruption-spared", "stale_pod_disruption"),
    ("endpoints", "endpoint"),
    ("endpointslice", "endpoint_slice"),
    ("endpointslice-mirroring", "endpoint_slice_mirroring"),
    ("ephemeral-volume", "ephemeral_volume"),
    ("garbage-collector", "garbage_collector_attempt_to_delete"),
    ("horizontal-pod-autoscaler", "horizontalpodautoscaler"),
    ("job-orphans", "job_orphan_pod"),
    ("node-lifecycle", "node_lifecycle_controller"),
    ("pv-protection", "pvprotection"),
    ("pvc-protection", "pvcprotection"),
    ("replicasets", "replicaset"),
    ("replicationcontrollers", "replicationmanager"),
    ("resource-claim", "resource_claim"),
    ("resourcequota", "resourcequota_primary"),
    ("root-ca-publisher", "root_ca_cert_publisher"),
    ("serviceaccount-token", "serviceaccount_tokens_service"),
    ("taint-eviction", "noexec_taint_pod"),
    ("ttl", "ttlcontroller"),
    ("ttl-after-finished", "ttl_jobs_to_delete"),
    ("vac-protection", "vacprotection"),
    ("volume-expand", "volume_expand"),
];

type Source = Box<dyn Fn() -> Metrics + Send + Sync>;

static QUEUES: Mutex<BTreeMap<&'static str, Source>> = Mutex::new(BTreeMap::new());

/// Registers a controller's queue for the `workqueue_*` metrics.
pub fn watch<K: Clone + Eq + Hash + std::fmt::Display + Send + 'static>(
    controller: &'static str,
    queue: &WorkQueue<K>,
) {
    let name = UPSTREAM.iter().find(|(here, _)| *here == controller).map_or(controller, |(_, name)| name);
    let queue = queue.clone();
    QUEUES.lock().insert(name, Box::new(move || queue.metrics()));
}

/// Renders all metrics in the Prometheus text format.
pub fn render() -> String {
    let mut page = Page::default();
    let queues: BTreeMap<&str, Metrics> = QUEUES.lock().iter().map(|(name, read)| (*name, read())).collect();
    work_queues(&mut page, &queues);
    let name = "rest_client_requests_total";
    page.family(name, Kind::Counter, "Requests sent to the API server, by status code, method and host.");
    for (sent, count) in client::requests_sent() {
        page.sample(name, &[("code", &sent.code), ("host", &sent.host), ("method", &sent.method)], count);
    }
    page.process();
    page.into_text()
}

fn work_queues(page: &mut Page, queues: &BTreeMap<&str, Metrics>) {
    type Number = fn(&Metrics) -> f64;
    let numbers: [(&str, Kind, &str, Number); 5] = [
        ("adds_total", Kind::Counter, "Keys added to the queue.", |q| q.adds as f64),
        ("depth", Kind::Gauge, "Keys that wait in the queue.", |q| q.depth as f64),
        ("longest_running_processor_seconds", Kind::Gauge, "Elapsed seconds of the oldest sync in progress.", |q| {
            q.longest_running_processor.as_secs_f64()
        }),
        ("retries_total", Kind::Counter, "Keys added after a delay.", |q| q.retries as f64),
        ("unfinished_work_seconds", Kind::Gauge, "Total elapsed seconds of all syncs in progress.", |q| {
            q.unfinished_work.as_secs_f64()
        }),
    ];
    for (name, kind, help, read) in numbers {
        let name = format!("workqueue_{name}");
        page.family(&name, kind, help);
        queues.iter().for_each(|(queue, metrics)| page.sample(&name, &[("name", queue)], read(metrics)));
    }
    type Durations = fn(&Metrics) -> &Histogram;
    let durations: [(&str, &str, Durations); 2] = [
        ("queue_duration_seconds", "Seconds that a key waits in the queue.", |q| &q.queue_duration),
        ("work_duration_seconds", "Seconds spent processing a key.", |q| &q.work_duration),
    ];
    for (name, help, read) in durations {
        let name = format!("workqueue_{name}");
        page.family(&name, Kind::Histogram, help);
        queues.iter().for_each(|(queue, metrics)| page.histogram(&name, &[("name", queue)], read(metrics)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn workqueue_metrics_match_upstream() {
        let queue = WorkQueue::new();
        ["a", "a", "b"].into_iter().for_each(|key| queue.add(key));
        let key = queue.next().await.unwrap();
        queue.done(&key);
        watch("endpoints", &queue);
        let text = render();
        for line in [
            "workqueue_adds_total{name=\"endpoint\"} 2",
            "workqueue_depth{name=\"endpoint\"} 1",
            "workqueue_retries_total{name=\"endpoint\"} 0",
            "workqueue_unfinished_work_seconds{name=\"endpoint\"} 0",
            "workqueue_longest_running_processor_seconds{name=\"endpoint\"} 0",
            "workqueue_queue_duration_seconds_bucket{name=\"endpoint\",le=\"9.999999999999999e-06\"}",
            "workqueue_work_duration_seconds_bucket{name=\"endpoint\",le=\"10\"} 1",
            "workqueue_work_duration_seconds_count{name=\"endpoint\"} 1",
            "# TYPE process_resident_memory_bytes gauge",
        ] {
            assert!(text.lines().any(|l| l.starts_with(line)), "{line} is not in\n{text}");
        }
    }
}
