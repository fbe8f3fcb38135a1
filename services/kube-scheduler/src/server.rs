//! The HTTPS port: `/healthz`, `/livez` and `/readyz` for everybody, `/metrics` for users that the API server
//! authorizes.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use apimachinery::tree;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::map_request;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use client::{Client, resource};
use daemon::Shutdown;
use daemon::secure_serving::{ClientCertificate, SecureServing};
use daemon::socket::Pass;
use daemon::tls::{self, ServerOptions};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::metrics::Metrics;

#[derive(Clone, Debug)]
pub struct Settings {
    pub address: IpAddr,
    pub port: u16,
    /// Files with certificate and key; without them the certificate is self-signed.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// File with the certificate authorities of clients.
    pub client_ca: Option<PathBuf>,
    pub tls: ServerOptions,
}

#[derive(Clone)]
struct Shared {
    client: Client,
    metrics: Arc<Metrics>,
}

/// Serves requests until `shutdown`.
///
/// # Errors
/// The address is in use, or a certificate is invalid.
pub async fn run(settings: Settings, client: Client, metrics: Arc<Metrics>, shutdown: Shutdown) -> daemon::Outcome {
    let certificate = match &settings.identity {
        Some((certificate, key)) => tls::key_pair(certificate, key)?,
        None => tls::self_signed("kube-scheduler", IpAddr::from([127, 0, 0, 1]))?,
    };
    let tls = SecureServing::new(certificate, [settings.client_ca.as_deref()], &settings.tls)?;
    let address = SocketAddr::new(settings.address, settings.port);
    let listener = TcpListener::bind(address).await.map_err(|e| format!("{address}: {e}"))?;
    let app = routes(Shared { client, metrics });
    tls.accept(listener, shutdown, move |stream, _peer, [certificate]| {
        let app = app
            .clone()
            .layer(map_request(count))
            .layer(Extension(certificate))
            .layer(Extension(stream.get_ref().0.pass()));
        async move {
            let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
            let service = TowerToHyperService::new(app);
            if let Err(error) = server.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "connection ended");
            }
        }
    })
    .await;
    Ok(())
}

async fn count(Extension(pass): Extension<Pass>, request: Request) -> Request {
    pass.count_request();
    request
}

fn routes(shared: Shared) -> Router {
    Router::new()
        .route("/healthz", get(async || "ok"))
        .route("/livez", get(async || "ok"))
        .route("/readyz", get(ready))
        .route("/metrics", get(metrics))
        .with_state(shared)
}

async fn ready(State(shared): State<Shared>) -> Response {
    if shared.metrics.is_synced() {
        return "ok".into_response();
    }
    let text = "[-]sched-handler-sync failed: reason withheld\nreadyz check failed\n";
    (StatusCode::INTERNAL_SERVER_ERROR, text).into_response()
}

async fn metrics(
    State(shared): State<Shared>,
    Extension(certificate): Extension<ClientCertificate>,
    Extension(pass): Extension<Pass>,
    headers: HeaderMap,
) -> Response {
    match user(&shared.client, &certificate, &headers).await.inspect(|_| pass.admit()) {
        None => (StatusCode::UNAUTHORIZED, "Unauthorized\n").into_response(),
        Some(user) => match may_read(&shared.client, &user).await {
            Ok(true) => ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], shared.metrics.text()).into_response(),
            Ok(false) => {
                let name = tree::str_at(&user, &["user"]);
                let text = format!("forbidden: User {name:?} cannot get path \"/metrics\"\n");
                (StatusCode::FORBIDDEN, text).into_response()
            }
            Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
        },
    }
}

/// Authenticates a request and returns user, groups and uid as fields of a SubjectAccessReview.
async fn user(client: &Client, certificate: &ClientCertificate, headers: &HeaderMap) -> Option<Value> {
    if let Some(identity) = certificate.identity() {
        return Some(json!({"user": identity.common_name, "groups": identity.organizations}));
    }
    let token = headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")?;
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let response = client.create(resource::TOKENREVIEWS, None, &review).await;
    let status = response.map_err(|error| tracing::warn!(%error, "cannot review a token")).ok()?["status"].take();
    let user = &status["user"];
    (status["authenticated"] == true)
        .then(|| json!({"user": user["username"], "uid": user["uid"], "groups": user["groups"]}))
}

async fn may_read(client: &Client, user: &Value) -> Result<bool, client::Error> {
    let mut spec = user.clone();
    spec["nonResourceAttributes"] = json!({"path": "/metrics", "verb": "get"});
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec});
    let response = client.create(resource::SUBJECTACCESSREVIEWS, None, &review).await?;
    Ok(response["status"]["allowed"] == true)
}
