//! `/metrics/probes`.

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use daemon::http::{HttpResponse, metrics_response};

use super::{Family, Page};
use crate::shared::Shared;

pub async fn serve(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> HttpResponse {
    let mut page = Page::default();
    let name = page.family(Family::counter(
        "prober_probe_total",
        "Liveness, readiness and startup probes, by container and result.",
    ));
    // Drop the counters of deleted pods.
    let counts = shared.probe_metrics.of(|namespace, pod| shared.pods.get(namespace, pod).is_some());
    for (probed, count) in counts {
        let labels = [
            ("container", probed.container.as_str()),
            ("namespace", &probed.namespace),
            ("pod", &probed.pod),
            ("pod_uid", &probed.uid),
            ("probe_type", probed.kind),
            ("result", probed.result),
        ];
        page.sample(name, &labels, count);
    }
    metrics_response(&headers, page.into_text())
}
