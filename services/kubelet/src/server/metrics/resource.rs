//! `/metrics/resource`: CPU and memory usage of the node, pods and containers, used for autoscaling.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use daemon::http::{HttpResponse, metrics_response};

use super::Kind::{Counter, Gauge};
use super::{Page, instant, seconds};
use crate::server::stats::{self, ContainerStats, NodeMemory, NodeStats, PodStats, Usage};
use crate::shared::Shared;

/// Reports runtime failures through `resource_scrape_error` instead of an error status.
pub async fn serve(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> HttpResponse {
    let mut page = Page::default();
    let host = stats::node().await;
    node(&mut page, &host, jiff::Timestamp::now().as_millisecond());
    let pod_stats = stats::without_files(&shared).await;
    let help = "1 if there was an error while getting container metrics, 0 otherwise";
    page.single("resource_scrape_error", Gauge, help, i32::from(pod_stats.is_err()));
    pods(&mut page, &pod_stats.unwrap_or_default());
    metrics_response(&headers, page.into_text())
}

/// Appends the time of a sample in Unix milliseconds, by which metrics-server computes rates.
fn stamped(value: impl std::fmt::Display, millis: i64) -> String {
    if millis > 0 { format!("{value} {millis}") } else { value.to_string() }
}

fn node(page: &mut Page, host: &NodeStats, now: i64) {
    let NodeMemory { total: all, available, .. } = host.memory;
    let help = "Cumulative cpu time consumed by the node in core-seconds";
    page.single("node_cpu_usage_seconds_total", Counter, help, stamped(seconds(host.cpu), now));
    let help = "Current working set of the node in bytes";
    page.single("node_memory_working_set_bytes", Gauge, help, stamped(all - available.min(all), now));
    let help = "Current swap usage of the node in bytes. Reported only on non-windows systems";
    page.single("node_swap_usage_bytes", Gauge, help, stamped(host.swap.0 - host.swap.1.min(host.swap.0), now));
}

fn pods(page: &mut Page, pods: &[PodStats]) {
    type Read = fn(&Usage) -> Option<String>;
    let families: [(&str, super::Kind, &str, Read); 3] = [
        ("cpu_usage_seconds_total", Counter, "Cumulative cpu time consumed by the {} in core-seconds", |u| {
            u.cpu.map(|n| seconds(n).to_string())
        }),
        ("memory_working_set_bytes", Gauge, "Current working set of the {} in bytes", |u| {
            u.working_set.map(|n| n.to_string())
        }),
        ("swap_usage_bytes", Gauge, "Current amount of the {} swap usage in bytes", |u| u.swap.map(|n| n.to_string())),
    ];
    for (suffix, kind, help, read) in families {
        let name = format!("container_{suffix}");
        page.family(&name, kind, &help.replace("{}", "container"));
        for (pod, c) in pods.iter().flat_map(|p| p.containers.iter().map(move |c| (p, c))) {
            if let Some(value) = read(&c.usage) {
                let labels = [("container", c.name.as_str()), ("namespace", &pod.namespace), ("pod", &pod.name)];
                page.sample(&name, &labels, stamped(value, c.usage.time / 1_000_000));
            }
        }
        let name = format!("pod_{suffix}");
        page.family(&name, kind, &help.replace("{}", "pod"));
        for pod in pods {
            if let Some(value) = read(&pod.usage) {
                let labels = [("namespace", pod.namespace.as_str()), ("pod", &pod.name)];
                page.sample(&name, &labels, stamped(value, pod.usage.time / 1_000_000));
            }
        }
    }
    containers(page, pods, "container_start_time_seconds", "Unix time at which the container started.", |c| {
        Some(instant(&c.started_at)?.to_string())
    });
    containers(page, pods, "container_swap_limit_bytes", "Bytes of swap that the container may use.", |c| {
        Some(stamped(c.group.swap_limit?, c.usage.time / 1_000_000))
    });
}

/// Writes a gauge that only containers have.
fn containers(page: &mut Page, pods: &[PodStats], name: &str, help: &str, read: fn(&ContainerStats) -> Option<String>) {
    page.family(name, Gauge, help);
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
