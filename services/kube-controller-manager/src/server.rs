//! The HTTPS server: unauthenticated health checks, and metrics with delegated authentication and authorization.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use client::Client;
use client::resource::{SUBJECTACCESSREVIEWS, TOKENREVIEWS};
use daemon::Shutdown;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::request::Parts;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use pki::{IssueRequest, Usage};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::config::Config;
use crate::metrics;

/// Validity of the self-signed certificate, which is regenerated on every start.
const CERTIFICATE_DAYS: u32 = 365;

/// A failure to start the server.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error("--bind-address {address}: {source}")]
    Bind { address: SocketAddr, source: std::io::Error },
    /// The configured certificate or key is unusable.
    #[error(transparent)]
    Tls(#[from] daemon::tls::TlsError),
    #[error("self-signed certificate: {0}")]
    Certificate(String),
}

/// Binds the port and serves in the background until shutdown. Port 0 disables the server, as upstream.
pub async fn start(config: &Config, client: Client, shutdown: Shutdown) -> Result<(), ServerError> {
    if config.secure_port == 0 {
        return Ok(());
    }
    let address = SocketAddr::new(config.bind_address, config.secure_port);
    let listener = TcpListener::bind(address).await.map_err(|source| ServerError::Bind { address, source })?;
    let alpn: [&[u8]; 2] = [b"h2", b"http/1.1"];
    let tls = match (&config.tls_cert_file, &config.tls_private_key_file) {
        (Some(cert), Some(key)) => daemon::tls::server_config(cert, key, None, daemon::tls::ClientAuth::None, &alpn)?,
        _ => self_signed(config.bind_address, &alpn)?,
    };
    tokio::spawn(daemon::accept::tls(listener, tls, shutdown, move |stream, _| {
        let client = client.clone();
        async move {
            let service = service_fn(move |request: Request<Incoming>| {
                let client = client.clone();
                let (head, _) = request.into_parts();
                async move { Ok::<_, Infallible>(handle(&client, &head).await) }
            });
            // A client that disconnects early is not an error.
            let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await;
        }
    }));
    Ok(())
}

fn self_signed(address: IpAddr, alpn: &[&[u8]]) -> Result<Arc<rustls::ServerConfig>, ServerError> {
    let bad = |e: String| ServerError::Certificate(e);
    let request = IssueRequest {
        common_name: crate::NAME.to_owned(),
        ips: vec![address],
        dns_names: vec!["localhost".to_owned()],
        usage: Usage::Server,
        valid_for_days: CERTIFICATE_DAYS,
        ..IssueRequest::default()
    };
    let issued = pki::self_signed(&request).map_err(|e| bad(e.to_string()))?;
    let certificate = CertificateDer::from_pem_slice(issued.cert_pem.as_bytes()).map_err(|e| bad(e.to_string()))?;
    let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).map_err(|e| bad(e.to_string()))?;
    daemon::tls::install_provider();
    let config = rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate], key);
    let mut config = config.map_err(|e| bad(e.to_string()))?;
    config.alpn_protocols = alpn.iter().map(|p| p.to_vec()).collect();
    Ok(Arc::new(config))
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

/// Authenticates the bearer token with a TokenReview and authorizes the path with a SubjectAccessReview.
async fn authorize(client: &Client, request: &Parts, path: &str) -> Result<(), Response<Full<Bytes>>> {
    let unauthorized = || text(StatusCode::UNAUTHORIZED, "Unauthorized\n".to_owned());
    let header = request.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = header.and_then(|value| value.strip_prefix("Bearer ")).ok_or_else(unauthorized)?;
    let failed = |error: client::Error| text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n"));
    let review = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": {"token": token}});
    let response = client.create(TOKENREVIEWS, None, &review).await.map_err(failed)?;
    if response["status"]["authenticated"] != true {
        return Err(unauthorized());
    }
    let review = access_review(&response["status"]["user"], path);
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
