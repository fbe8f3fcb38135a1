//! `/metrics`: the kubelet's own metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use daemon::http::{HttpResponse, metrics_response};

use super::{Family, Page};
use crate::runtime_metrics::OperationMetrics;
use crate::server::ErrorResponse;
use crate::server::stats::{self, PodStats};
use crate::shared::Shared;

pub async fn serve(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> Result<HttpResponse, ErrorResponse> {
    let listed = shared.cri.list().await.map_err(ErrorResponse::internal)?;
    let running: Vec<_> = listed.values().filter(|l| l.state == crate::observed::ContainerState::Running).collect();
    let pods: std::collections::BTreeSet<&str> = running.iter().map(|l| l.uid.as_str()).collect();
    let mut page = Page::default();
    let name = page.family(Family::gauge("kubelet_node_name", "Always 1. A label gives the Node's name."));
    page.sample(name, &[("node", &shared.node_name)], 1);
    page.single(Family::gauge("kubelet_running_pods", "Pods that have a running sandbox."), pods.len());
    let name = page.family(Family::gauge("kubelet_running_containers", "Running containers."));
    // The list includes one sandbox per pod.
    let containers = running.len().saturating_sub(pods.len());
    page.sample(name, &[("container_state", "running")], containers);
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
    let counts: [(Family, Read); 2] = [
        (
            Family::counter("kubelet_runtime_operations_total", "Calls to the container runtime, by operation type."),
            |c| c.durations.count(),
        ),
        (
            Family::counter(
                "kubelet_runtime_operations_errors_total",
                "Failed calls to the container runtime, by operation type.",
            ),
            |c| c.errors,
        ),
    ];
    for (family, read) in counts {
        let name = page.family(family);
        for (operation, calls) in calls {
            page.sample(name, &[("operation_type", operation)], read(calls));
        }
    }
    let name = page.family(Family::histogram(
        "kubelet_runtime_operations_duration_seconds",
        "Time that calls to the container runtime take, by operation type.",
    ));
    for (operation, calls) in calls {
        page.histogram(name, &[("operation_type", operation)], &calls.durations);
    }
}

/// Writes the statistics of PVC-backed volumes.
fn volumes(page: &mut Page, pods: &[PodStats]) {
    type Read = fn(&stats::VolumeStats) -> u64;
    let families: [(Family, Read); 6] = [
        (Family::gauge("kubelet_volume_stats_capacity_bytes", "Capacity of the volume, by PVC."), |v| v.disk.capacity),
        (Family::gauge("kubelet_volume_stats_available_bytes", "Free space in the volume, by PVC."), |v| {
            v.disk.available
        }),
        (Family::gauge("kubelet_volume_stats_used_bytes", "Used space in the volume, by PVC."), |v| v.used.0),
        (Family::gauge("kubelet_volume_stats_inodes", "Total inodes of the volume, by PVC."), |v| v.disk.inodes),
        (Family::gauge("kubelet_volume_stats_inodes_free", "Free inodes of the volume, by PVC."), |v| {
            v.disk.inodes_free
        }),
        (Family::gauge("kubelet_volume_stats_inodes_used", "Used inodes of the volume, by PVC."), |v| v.used.1),
    ];
    // Several pods may share a claim, but a series must appear once.
    let claims: BTreeMap<_, _> = pods
        .iter()
        .flat_map(|p| p.volumes.iter().filter_map(move |v| Some(((p.namespace.as_str(), v.claim.as_deref()?), v))))
        .collect();
    for (family, read) in families {
        let name = page.family(family);
        for ((namespace, claim), volume) in &claims {
            page.sample(name, &[("namespace", namespace), ("persistentvolumeclaim", claim)], read(volume));
        }
    }
}
