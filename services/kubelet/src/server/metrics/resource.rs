//! `/metrics/resource`: CPU and memory usage of the node, pods and containers, used for autoscaling.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use daemon::http::{HttpResponse, metrics_response};

use super::{Family, Page, instant, seconds};
use crate::server::stats::{self, ContainerStats, NodeMemory, NodeStats, PodStats, Usage};
use crate::shared::Shared;

/// Reports runtime failures through `resource_scrape_error` instead of an error status.
pub async fn serve(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> HttpResponse {
    let mut page = Page::default();
    let host = stats::node().await;
    node(&mut page, &host, jiff::Timestamp::now().as_millisecond());
    let pod_stats = stats::without_files(&shared).await;
    let family = Family::gauge("resource_scrape_error", "1 if the containers' usage could not be read, otherwise 0.");
    page.single(family, i32::from(pod_stats.is_err()));
    pods(&mut page, &pod_stats.unwrap_or_default());
    metrics_response(&headers, page.into_text())
}

/// Appends the time of a sample in Unix milliseconds, by which metrics-server computes rates.
fn stamped(value: impl std::fmt::Display, millis: i64) -> String {
    if millis > 0 { format!("{value} {millis}") } else { value.to_string() }
}

fn node(page: &mut Page, host: &NodeStats, now: i64) {
    let NodeMemory { total: all, available, .. } = host.memory;
    let family = Family::counter("node_cpu_usage_seconds_total", "CPU time that the node has used.");
    page.single(family, stamped(seconds(host.cpu), now));
    let family = Family::gauge("node_memory_working_set_bytes", "Working set memory of the node.");
    page.single(family, stamped(all - available.min(all), now));
    let family = Family::gauge("node_swap_usage_bytes", "Swap that the node uses.");
    page.single(family, stamped(host.swap.0 - host.swap.1.min(host.swap.0), now));
}

/// The metric of containers, the same metric of pods, and their accessor.
type UsageFamilies = (Family, Family, fn(&Usage) -> Option<String>);

const USAGE: [UsageFamilies; 3] = [
    (
        Family::counter("container_cpu_usage_seconds_total", "CPU time that the container has used."),
        Family::counter("pod_cpu_usage_seconds_total", "CPU time that the pod has used."),
        |u| u.cpu.map(|n| seconds(n).to_string()),
    ),
    (
        Family::gauge("container_memory_working_set_bytes", "Working set memory of the container."),
        Family::gauge("pod_memory_working_set_bytes", "Working set memory of the pod."),
        |u| u.working_set.map(|n| n.to_string()),
    ),
    (
        Family::gauge("container_swap_usage_bytes", "Swap that the container uses."),
        Family::gauge("pod_swap_usage_bytes", "Swap that the pod uses."),
        |u| u.swap.map(|n| n.to_string()),
    ),
];

fn pods(page: &mut Page, pods: &[PodStats]) {
    for (of_containers, of_pods, read) in USAGE {
        let name = page.family(of_containers);
        for (pod, c) in pods.iter().flat_map(|p| p.containers.iter().map(move |c| (p, c))) {
            if let Some(value) = read(&c.usage) {
                let labels = [("container", c.name.as_str()), ("namespace", &pod.namespace), ("pod", &pod.name)];
                page.sample(name, &labels, stamped(value, c.usage.time / 1_000_000));
            }
        }
        let name = page.family(of_pods);
        for pod in pods {
            if let Some(value) = read(&pod.usage) {
                let labels = [("namespace", pod.namespace.as_str()), ("pod", &pod.name)];
                page.sample(name, &labels, stamped(value, pod.usage.time / 1_000_000));
            }
        }
    }
    let family = Family::gauge("container_start_time_seconds", "Unix time at which the container started.");
    containers(page, pods, family, |c| Some(instant(&c.started_at)?.to_string()));
    let family = Family::gauge("container_swap_limit_bytes", "Swap that the container may use.");
    containers(page, pods, family, |c| Some(stamped(c.group.swap_limit?, c.usage.time / 1_000_000)));
}

/// Writes a gauge that only containers have.
fn containers(page: &mut Page, pods: &[PodStats], family: Family, read: fn(&ContainerStats) -> Option<String>) {
    let name = page.family(family);
    for (pod, c) in pods.iter().flat_map(|p| p.containers.iter().map(move |c| (p, c))) {
        if let Some(value) = read(c) {
            let labels = [("container", c.name.as_str()), ("namespace", &pod.namespace), ("pod", &pod.name)];
            page.sample(name, &labels, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exposes_metrics_used_by_autoscalers() {
        let usage = Usage {
            time: 7_000_000,
            cpu: Some(2_000_000_000),
            working_set: Some(5),
            swap: Some(3),
            ..Usage::default()
        };
        let container = ContainerStats { name: "c".into(), usage, ..ContainerStats::default() };
        let pod = PodStats {
            name: "p".into(),
            namespace: "n".into(),
            usage,
            containers: vec![container],
            ..PodStats::default()
        };
        let mut page = Page::default();
        let memory = NodeMemory { total: 100, available: 60, ..NodeMemory::default() };
        node(&mut page, &NodeStats { memory, cpu: 1, ..NodeStats::default() }, 9);
        pods(&mut page, &[pod]);
        let text = page.into_text();
        for line in [
            "node_memory_working_set_bytes 40 9",
            "container_cpu_usage_seconds_total{container=\"c\",namespace=\"n\",pod=\"p\"} 2 7",
            "pod_memory_working_set_bytes{namespace=\"n\",pod=\"p\"} 5 7",
            "pod_swap_usage_bytes{namespace=\"n\",pod=\"p\"} 3 7",
        ] {
            assert!(text.lines().any(|l| l == line), "{line}");
        }
    }
}
