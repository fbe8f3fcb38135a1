//! The `/metrics` page, with upstream's metric names.

use std::collections::BTreeMap;
use std::hash::Hash;

use controller::WorkQueue;
use controller::workqueue::Metrics;
use daemon::metrics::Page;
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
    controller::metrics::work_queues(&mut page, &queues);
    controller::metrics::informer_reads(&mut page);
    client::metrics::finish(page)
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
