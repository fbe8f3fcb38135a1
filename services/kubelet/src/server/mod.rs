//! The kubelet's HTTPS server: logs, exec, pods and statistics for the API server and for administrators.
//!
//! Every request passes through [`auth`], except on the plain HTTP listener, which serves only `/healthz`.

mod auth;
mod error;
pub mod logs;
mod metrics;
mod node_logs;
mod pods;

mod stats;
mod streams;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use client::zpages;
use daemon::Shutdown;
use daemon::http::connection::{self, Handler};
use daemon::secure_serving::SecureServing;
use futures_util::FutureExt as _;
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use url::form_urlencoded;

use crate::certificates::ServingCertificate;
use crate::config::PolicyOptions;
use crate::pod::Pod;
use crate::shared::Shared;
use error::QueryError;

/// A plain-text error response, like upstream's.
#[derive(Debug)]
pub struct ErrorResponse(pub StatusCode, pub String);

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        (self.0, format!("{}\n", self.1)).into_response()
    }
}

impl ErrorResponse {
    fn not_found(message: impl Into<String>) -> Self {
        ErrorResponse(StatusCode::NOT_FOUND, message.into())
    }

    fn bad_request(message: impl Into<String>) -> Self {
        ErrorResponse(StatusCode::BAD_REQUEST, message.into())
    }

    fn internal(error: impl std::fmt::Display) -> Self {
        ErrorResponse(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

impl From<QueryError> for ErrorResponse {
    fn from(error: QueryError) -> Self {
        Self::bad_request(error.to_string())
    }
}

/// Serves the kubelet API until shutdown.
pub async fn run(shared: Arc<Shared>, serving: Arc<ServingCertificate>, shutdown: Shutdown) -> daemon::Outcome {
    let config = &shared.config;
    let ca = &config.authentication.x509.client_ca_file;
    let ca = Some(ca.as_path()).filter(|path| !path.as_os_str().is_empty());
    let tls = SecureServing::new(serving, [ca], &config.tls_options()?)?;
    let address = SocketAddr::new(config.address, config.port);
    let listener = TcpListener::bind(address).await.map_err(|e| format!("{address}: {e}"))?;
    let webhook_auth = auth::WebhookAuth::new(Arc::clone(&shared));
    let app = routes(shared, webhook_auth);
    tls.accept(listener, shutdown, move |stream, address, [certificate]| {
        let socket = stream.get_ref().0;
        let is_local = address.ip().to_canonical().is_loopback();
        let peer = auth::Peer {
            certificate,
            is_local,
            connection: socket.abort_handle(),
            pre_auth_limits: socket.pre_auth_limits(),
        };
        let app = app.clone().layer(axum::Extension(peer));
        async move {
            let service = TowerToHyperService::new(app);
            let handler = Handler::new(move |request| service.call(request).map(IntoResponse::into_response));
            if let Err(error) = connection::serve(Box::new(stream), handler).await {
                tracing::debug!(%error, "connection closed with an error");
            }
        }
    })
    .await;
    Ok(())
}

fn routes(shared: Arc<Shared>, webhook_auth: auth::WebhookAuth) -> Router {
    let exec = get(streams::exec).post(streams::exec);
    let run = post(streams::run);
    let attach = get(streams::attach).post(streams::attach);
    let forward = get(streams::port_forward).post(streams::port_forward);
    Router::new()
        .route("/healthz", get(async |State(shared): State<Arc<Shared>>| check(&shared, None)))
        .route(
            "/healthz/{check}",
            get(async |State(shared): State<Arc<Shared>>, Path(name): Path<String>| check(&shared, Some(&name))),
        )
        .route("/pods", get(pods::bound))
        .route("/pods/", get(pods::bound))
        .route("/runningpods", get(pods::running))
        .route("/runningpods/", get(pods::running))
        .route("/configz", get(pods::configuration))
        .route("/flagz", get(async |headers: HeaderMap| zpages::flagz(&headers)))
        .route(
            "/statusz",
            get(async |headers: HeaderMap| zpages::statusz(&headers, &["/configz", "/healthz", "/metrics"])),
        )
        .route("/stats/summary", get(stats::summary::serve))
        .route("/metrics", get(metrics::kubelet::serve))
        .route("/metrics/cadvisor", get(metrics::cadvisor::serve))
        .route("/metrics/resource", get(metrics::resource::serve))
        .route("/metrics/probes", get(metrics::probes::serve))
        .route("/metrics/slis", get(metrics::slis))
        .route("/logs", get(node_logs::serve))
        .route("/logs/", get(node_logs::serve))
        .route("/logs/{*path}", get(node_logs::serve))
        .route("/checkpoint/{namespace}/{pod}/{container}", post(pods::checkpoint))
        .route("/containerLogs/{namespace}/{pod}/{container}", get(logs::serve))
        .route("/run/{namespace}/{pod}/{container}", run.clone())
        .route("/run/{namespace}/{pod}/{uid}/{container}", run)
        .route("/exec/{namespace}/{pod}/{container}", exec.clone())
        .route("/exec/{namespace}/{pod}/{uid}/{container}", exec)
        .route("/attach/{namespace}/{pod}/{container}", attach.clone())
        .route("/attach/{namespace}/{pod}/{uid}/{container}", attach)
        .route("/portForward/{namespace}/{pod}", forward.clone())
        .route("/portForward/{namespace}/{pod}/{uid}", forward)
        .layer(axum::middleware::from_fn_with_state(Arc::clone(&shared), only_enabled))
        .layer(axum::middleware::from_fn_with_state(webhook_auth, auth::check))
        .with_state(shared)
}

/// Rejects requests to endpoints that the configuration disables.
async fn only_enabled(State(shared): State<Arc<Shared>>, request: Request, next: Next) -> Response {
    // The router would answer HEAD wherever it answers GET.
    match disabled(&shared.config.options, request.uri()).or((request.method() == Method::HEAD).then_some("")) {
        Some(reason) => ErrorResponse(StatusCode::METHOD_NOT_ALLOWED, reason.to_owned()).into_response(),
        None => next.run(request).await,
    }
}

fn disabled(options: &PolicyOptions, uri: &Uri) -> Option<&'static str> {
    let off = |switch: Option<bool>| switch == Some(false);
    let first = uri.path().split('/').nth(1).unwrap_or_default();
    let debugging = ["run", "exec", "attach", "portForward", "containerLogs", "runningpods", "logs"];
    let asks =
        || uri.query().is_some_and(|query| form_urlencoded::parse(query.as_bytes()).any(|(key, _)| key == "query"));
    match first {
        _ if debugging.contains(&first) && off(options.enable_debugging_handlers) => {
            Some("Debug endpoints are disabled.")
        }
        "logs" if off(options.enable_system_log_handler) => Some("logs endpoint is disabled."),
        "logs" if off(options.enable_system_log_query) && asks() => Some("log queries are disabled."),
        _ => None,
    }
}

fn find_pod(shared: &Shared, namespace: &str, name: &str) -> Result<Pod, ErrorResponse> {
    let object = shared
        .pods
        .get(namespace, name)
        .ok_or_else(|| ErrorResponse::not_found(format!("pod {name:?} does not exist")))?;
    Pod::from_value(&object).map_err(|e| ErrorResponse::internal(e.to_string()))
}

/// Serves the unauthenticated health endpoint, by default on loopback.
pub async fn healthz(shared: Arc<Shared>, shutdown: Shutdown) -> daemon::Outcome {
    let address = SocketAddr::new(shared.config.healthz_bind_address, shared.config.healthz_port);
    let listener = TcpListener::bind(address).await.map_err(|e| format!("{address}: {e}"))?;
    let handler = move |path: &str, _: &_| {
        let name = (path != "/healthz").then(|| path.strip_prefix("/healthz/").unwrap_or_default());
        let (status, text) = check(&shared, name);
        daemon::http::response(status, "text/plain; charset=utf-8", text.to_owned())
    };
    tokio::select! { () = daemon::http::serve_on(listener, handler) => {}, () = shutdown.wait() => {} }
    Ok(())
}

/// Serves one health check, or all. They pass whenever the kubelet answers, since it exits when one of its loops dies.
fn check(shared: &Shared, name: Option<&str>) -> (StatusCode, &'static str) {
    let mut answer = (StatusCode::NOT_FOUND, "404 page not found");
    for check in ["ping", "log", "syncloop"].into_iter().filter(|check| name.is_none_or(|name| name == *check)) {
        shared.health_checks.record(check, "healthz", true);
        answer = (StatusCode::OK, "ok");
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_endpoints_are_rejected() {
        let all = PolicyOptions::default();
        let off = Some(false);
        let no_debugging = PolicyOptions { enable_debugging_handlers: off, ..all.clone() };
        let no_logs = PolicyOptions { enable_system_log_handler: off, ..all.clone() };
        let no_queries = PolicyOptions { enable_system_log_query: off, ..all.clone() };
        for (options, uri, expected) in [
            (&all, "/exec/n/p/c", false),
            (&all, "/logs/?query=kubelet", false),
            (&no_debugging, "/exec/n/p/c", true),
            (&no_debugging, "/pods", false),
            (&no_logs, "/logs/", true),
            (&no_logs, "/containerLogs/n/p/c", false),
            (&no_queries, "/logs/?query=kubelet", true),
            (&no_queries, "/logs/pods/", false),
        ] {
            assert_eq!(disabled(options, &uri.parse().unwrap()).is_some(), expected, "{uri}");
        }
    }
}
