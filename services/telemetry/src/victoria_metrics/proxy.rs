//! A reverse proxy to this machine's VictoriaMetrics, for remote write and for Grafana's queries.
//!
//! Only listed paths are forwarded, because others would let a client delete series or fill the disk.

use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use daemon::Failure;
use daemon::web::{self, Body};
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use telemetry_api::victoria_metrics::{ADDRESS, PASSWORD_FILE, USER};

use super::{PREFIX, WRITE};

/// Longer than VictoriaMetrics's own limits on queueing and running a query together.
const TIMEOUT: Duration = Duration::from_secs(90);
/// The paths below `/api/v1/` that readers may use, in addition to `label/NAME/values`.
const READS: &[&str] = &["labels", "metadata", "query", "query_range", "series", "status/buildinfo"];

static CLIENT: LazyLock<web::Client> = LazyLock::new(|| web::Client::new(pki::Roots::default().client()));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Read,
    Write,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("only the paths that Grafana needs are served")]
    Closed,
    #[error("this machine does not run VictoriaMetrics")]
    Off,
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("VictoriaMetrics: {0}")]
    Exchange(#[from] web::Error),
    #[error("VictoriaMetrics did not answer within {TIMEOUT:?}")]
    Timeout,
}

impl Error {
    pub fn status(&self) -> StatusCode {
        match self {
            Error::Closed | Error::Off => StatusCode::NOT_FOUND,
            Error::Request(_) | Error::Exchange(_) => StatusCode::BAD_GATEWAY,
            Error::Timeout => StatusCode::GATEWAY_TIMEOUT,
        }
    }
}

/// Returns the permission that a path needs, or `None` if the path is not below [`PREFIX`].
pub fn purpose(path: &str) -> Option<Purpose> {
    let below = path.strip_prefix(PREFIX).filter(|below| below.starts_with('/'))?;
    Some(if below == WRITE { Purpose::Write } else { Purpose::Read })
}

fn is_open(method: &Method, below: &str) -> bool {
    let is_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    let is_values =
        |path: &str| path.strip_prefix("label/").and_then(|rest| rest.strip_suffix("/values")).is_some_and(is_name);
    let is_read = below.strip_prefix("/api/v1/").is_some_and(|path| READS.contains(&path) || is_values(path));
    matches!(*method, Method::GET | Method::POST) && (is_read || below == WRITE)
}

/// Forwards a request that has been authorized for its [`purpose`]. Both bodies are streamed.
pub async fn forward(head: &Parts, body: Incoming) -> Result<Response<Body>, Error> {
    let below = head.uri.path().strip_prefix(PREFIX).filter(|below| is_open(&head.method, below));
    let url = format!("http://{ADDRESS}{}?{}", below.ok_or(Error::Closed)?, head.uri.query().unwrap_or_default());
    // The file is on tmpfs. It is read for each request because it changes whenever VictoriaMetrics is enabled.
    let password = std::fs::read_to_string(PASSWORD_FILE).map_err(|_| Error::Off)?;
    let credentials = format!("Basic {}", BASE64_STANDARD.encode(format!("{USER}:{password}")));
    let request = Request::builder().method(&head.method).uri(url).header(AUTHORIZATION, credentials);
    let mut request = request.body(body.map_err(Failure::from).boxed_unsync())?;
    request.headers_mut().extend(about_bodies(&head.headers));
    let response = tokio::time::timeout(TIMEOUT, CLIENT.send(request)).await.map_err(|_| Error::Timeout)??;
    let mut response = response.map(|body| body.map_err(Failure::from).boxed_unsync());
    *response.headers_mut() = about_bodies(response.headers());
    Ok(response)
}

/// Returns only the headers that describe a body. This drops the client's token and the hop-by-hop headers.
fn about_bodies(headers: &HeaderMap) -> HeaderMap {
    let names = [ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE];
    names.into_iter().filter_map(|name| headers.get(&name).cloned().map(|value| (name, value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_reaches_only_what_grafana_needs() {
        for (below, want) in [
            ("/api/v1/query_range", Some(Purpose::Read)),
            ("/api/v1/label/__name__/values", Some(Purpose::Read)),
            ("/api/v1/write", Some(Purpose::Write)),
            ("/api/v1/write/", None),
            ("/api/v1//write", None),
            ("/prometheus/api/v1/write", None),
            ("/api/v1/label/../values", None),
            ("/api/v1/label/%2e%2e/values", None),
            ("/api/v1/admin/tsdb/delete_series", None),
            ("/snapshot/create", None),
            ("x/api/v1/query", None),
        ] {
            let got = purpose(&format!("{PREFIX}{below}")).filter(|_| is_open(&Method::POST, below));
            assert_eq!(got, want, "{below}");
        }
        assert!(!is_open(&Method::DELETE, "/api/v1/series"));
    }
}
