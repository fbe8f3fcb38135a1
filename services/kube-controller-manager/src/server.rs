//! The HTTPS server: unauthenticated health checks, and metrics with delegated authentication and authorization.

use std::convert::Infallible;
use std::net::SocketAddr;

use bytes::Bytes;
use client::Client;
use client::resource::{SUBJECTACCESSREVIEWS, TOKENREVIEWS};
use daemon::secure_serving::{ClientCertificate, SecureServing};
use daemon::socket::Pass;
use daemon::{Shutdown, task};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::config::Config;
use crate::metrics;

/// A failure to start the server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("--bind-address {address}: {source}")]
    Bind { address: SocketAddr, source: std::io::Error },
    /// The configured certificate or key is unusable.
    #[error(transparent)]
    Tls(#[from] daemon::tls::TlsError),
}

/// Binds the port and serves in the background until shutdown. Port 0 disables the server, as upstream.
pub async fn start(config: &Config, client: Client, shutdown: Shutdown) -> Result<(), ServerError> {
    if config.secure_port == 0 {
        return Ok(());
    }
    let address = SocketAddr::new(config.bind_address, config.secure_port);
    let listener = TcpListener::bind(address).await.map_err(|source| ServerError::Bind { address, source })?;
    let certificate = match (&config.tls_cert_file, &config.tls_private_key_file) {
        (Some(cert), Some(key)) => daemon::tls::key_pair(cert, key)?,
        _ => daemon::tls::self_signed(crate::NAME, config.bind_address)?,
    };
    let tls = SecureServing::new(certificate, [config.client_ca_file.as_deref()], &config.tls)?;
    tokio::spawn(task::lasting(
        "server",
        tls.accept(listener, shutdown, move |stream, _, [certificate]| {
            let client = client.clone();
            async move {
                let pass = stream.get_ref().0.pass();
                let service = service_fn(move |request: Request<Incoming>| {
                    let client = client.clone();
                    let (mut head, _) = request.into_parts();
                    head.extensions.insert(certificate.clone());
                    head.extensions.insert(pass.clone());
                    pass.count_request();
                    async move { Ok::<_, Infallible>(handle(&client, &head).await) }
                });
                // A client that disconnects early is not an error.
                let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
            }
        }),
    ));
    Ok(())
}

async fn handle(client: &Client, request: &Parts) -> Response<Full<Bytes>> {
    match request.uri.path() {
        "/healthz" | "/livez" | "/readyz" => text(StatusCode::OK, "ok".to_owned()),
        path @ "/metrics" => match authorize(client, request, path).await {
            Ok(()) => text(StatusCode::OK, metrics::render()),
            Err(refusal) => refusal,
        },
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned()),
    }
}

fn text(status: StatusCode, body: String) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    let plain = http::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(CONTENT_TYPE, plain);
    response
}

fn failed(error: client::Error) -> Response<Full<Bytes>> {
    text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"))
}

/// Returns the user of the client certificate, or else of the bearer token, in the form of a TokenReview's.
async fn authenticate(client: &Client, request: &Parts) -> Result<Value, Response<Full<Bytes>>> {
    if let Some(identity) = request.extensions.get().and_then(ClientCertificate::identity) {
        return Ok(json!({"username": identity.common_name, "groups": identity.organizations}));
    }
    let unauthorized = || text(StatusCode::UNAUTHORIZED, "Unauthorized\n".to_owned());
    let header = request.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = header.and_then(|value| value.strip_prefix("Bearer ")).ok_or_else(unauthorized)?;
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let response = client.create(TOKENREVIEWS, None, &review).await.map_err(failed)?;
    if response["status"]["authenticated"] != true {
        return Err(unauthorized());
    }
    Ok(response["status"]["user"].clone())
}

/// Authorizes the path with a SubjectAccessReview.
async fn authorize(client: &Client, request: &Parts, path: &str) -> Result<(), Response<Full<Bytes>>> {
    let review = access_review(&authenticate(client, request).await?, path);
    if let Some(pass) = request.extensions.get::<Pass>() {
        pass.admit();
    }
    let response = client.create(SUBJECTACCESSREVIEWS, None, &review).await.map_err(failed)?;
    if response["status"]["allowed"] == true {
        return Ok(());
    }
    Err(text(StatusCode::FORBIDDEN, format!("forbidden: not permitted to get path {path:?}\n")))
}

fn access_review(user: &Value, path: &str) -> Value {
    json!({
        "apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": user["username"], "uid": user["uid"], "groups": user["groups"], "extra": user["extra"],
                 "nonResourceAttributes": {"path": path, "verb": "get"}},
    })
}
