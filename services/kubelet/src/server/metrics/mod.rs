//! Prometheus endpoints with upstream's metric names: [`kubelet`], [`cadvisor`], [`resource`] and [`probes`].

pub mod cadvisor;
pub mod kubelet;
pub mod probes;
pub mod resource;

use std::sync::Arc;

use axum::extract::State;
use axum::http::HeaderMap;
use daemon::http::{HttpResponse, metrics_response};
pub use daemon::metrics::{Family, Page};

use crate::shared::Shared;

/// Serves `/metrics/slis`.
pub async fn slis(State(shared): State<Arc<Shared>>, headers: HeaderMap) -> HttpResponse {
    metrics_response(&headers, shared.health_checks.page())
}

fn seconds(nanoseconds: u64) -> f64 {
    std::time::Duration::from_nanos(nanoseconds).as_secs_f64()
}

/// Converts a timestamp to Unix seconds.
fn instant(rfc3339: &str) -> Option<f64> {
    let time: jiff::Timestamp = rfc3339.parse().ok()?;
    Some(time.as_duration().as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_seconds() {
        assert_eq!(instant("1970-01-01T00:01:00.5Z"), Some(60.5));
    }
}
