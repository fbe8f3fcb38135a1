//! Prometheus endpoints with upstream's metric names: [`kubelet`], [`cadvisor`], [`resource`] and [`probes`].

pub mod cadvisor;
pub mod kubelet;
pub mod probes;
pub mod resource;

use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use daemon::metrics;
pub use daemon::metrics::{Kind, Page};

#[derive(Debug)]
pub struct MetricsResponse(Page);

impl IntoResponse for MetricsResponse {
    fn into_response(self) -> Response {
        ([(CONTENT_TYPE, metrics::CONTENT_TYPE)], self.0.into_text()).into_response()
    }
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
