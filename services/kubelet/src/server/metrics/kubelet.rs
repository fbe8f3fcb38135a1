//! `/metrics`: the kubelet's own metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use daemon::http::{HttpResponse, metrics_response};

use super::Kind::{Counter, Gauge, Histogram};
use super::Page;
use crate::runtime_metrics::OperationMetrics;
use crate::server::ErrorResponse;
use crate::server::stats::{self, PodStats};
use crate::shared::Shared;

pub async fn serve(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Result<HttpResponse, ErrorResponse> {
    let listed = shared.cri.list().await.map_err(ErrorResponse::internal)?;
    let running: Vec<_> = listed.values().filter(|l| l.state == crate::observed::ContainerState::Running).collect();
    let pods: std::collections::BTreeSet<&str> = running.iter().map(|l| l.uid.as_str()).collect();
    let mut page = Page::default();
    page.family("kubelet_node_name", Gauge, "The node's name. The count is always 1.");
    page.sample("kubelet_node_name", &[("node", &shared.node_name)], 1);
    page.single("kubelet_running_pods", Gauge, "Number of pods that have a running pod sandbox", pods.len());
    page.family("kubelet_running_containers", Gauge, "Number of containers currently running");
    // The list includes one sandbox per pod.
    let containers = running.len().saturating_sub(pods.len());
    page.sample("kubelet_running_containers", &[("container_state", "running")], containers);
    crate::certificates::read_expiries(&shared);
    crate::metrics::write(&mut page, pki::now());
    runtime(&mut page, &shared.cri.calls.all());
    volumes(&mut page, &stats::claims(&shared).await?);
    controller::metrics::write(&mut page);
    Ok(metrics_response(&headers, client::metrics::finish(page)))
}

type Read = fn(&OperationMetrics) -> u64;

/// Writes the CRI operation metrics.
fn runtime(page: &mut Page, calls: &BTreeMap<&'static str, OperationMetrics>) {
    let counts: [(&str, &str, Read); 2] = [
        ("kubelet_runtime_operations_total", "Cumulative number of runtime operations by operation type.", |c| {
            c.durations.count()
        }),
        (
            "kubelet_runtime_operations_errors_total",
            "Cumulative number of runtime operation errors by operation type.",
            |c| c.errors,
        ),
    ];
    for (name, help, read) in counts {
        page.family(name, Counter, help);
        for (operation, calls) in calls {
            page.sample(name, &[("operation_type", operation)], read(calls));
        }
    }
    let name = "kubelet_runtime_operations_duration_seconds";
    page.family(name, Histogram, "Duration in seconds of runtime operations. Broken down by operation type.");
    for (operation, calls) in calls {
        page.histogram(name, &[("operation_type", operation)], &calls.durations);
    }
}

/// Writes the statistics of PVC-backed volumes.
fn volumes(page: &mut Page, pods: &[PodStats]) {
    type Read = fn(&stats::VolumeStats) -> u64;
    let families: [(&str, &str, Read); 6] = [
        ("capacity_bytes", "Capacity in bytes of the volume", |v| v.disk.capacity),
        ("available_bytes", "Number of available bytes in the volume", |v| v.disk.available),
        ("used_bytes", "Number of used bytes in the volume", |v| v.used.0),
        ("inodes", "Maximum number of inodes in the volume", |v| v.disk.inodes),
        ("inodes_free", "Number of free inodes in the volume", |v| v.disk.inodes_free),
        ("inodes_used", "Number of used inodes in the volume", |v| v.used.1),
    ];
    // Several pods may share a claim, but a series must appear once.
    let claims: BTreeMap<_, _> = pods
        .iter()
        .flat_map(|p| p.volumes.iter().filter_map(move |v| Some(((p.namespace.as_str(), v.claim.as_deref()?), v))))
        .collect();
    for (suffix, help, read) in families {
        let name = format!("kubelet_volume_stats_{suffix}");
        page.family(&name, Gauge, help);
        for ((namespace, claim), volume) in &claims {
            page.sample(&name, &[("namespace", namespace), ("persistentvolumeclaim", claim)], read(volume));
        }
    }
}
