//! Proxies HTTP upgrades: forwards the handshake, then copies bytes in both directions.

use super::backend::{Backends, Connection, Endpoint};
use crate::transport::body::{Request, Response, full};
use crate::transport::{body, websocket};
use api_resources::errors::ApiError;
use daemon::task;
use http::header::{CONNECTION, HeaderName, HeaderValue, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, Method, StatusCode};
use http_body_util::BodyExt;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;

const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");
const SPDY: HeaderValue = HeaderValue::from_static("SPDY/3.1");
const BUFFER: usize = 64 * 1024;

/// Forwards a client's upgrade request to a kubelet. If it succeeds, bytes are copied until either side closes.
pub async fn pass(kubelet: Connection, path: &str, request: Request) -> Result<Response, ApiError> {
    if !request.headers().contains_key(UPGRADE) {
        return Err(ApiError::bad_request("Upgrade request required"));
    }
    let mut outbound = http::Request::builder()
        .method(request.method())
        .uri(path)
        .body(full(bytes::Bytes::new()))
        .map_err(ApiError::internal)?;
    for (name, value) in request.headers() {
        let handshake =
            [CONNECTION, UPGRADE, STREAM_PROTOCOL].contains(name) || name.as_str().starts_with("sec-websocket-");
        if handshake {
            outbound.headers_mut().append(name, value.clone());
        }
    }
    strip_bearer_protocol(outbound.headers_mut());
    let client = hyper::upgrade::on(request);
    exchange(kubelet, outbound, client).await.map_err(|e| ApiError::internal(format!("error dialing backend: {e}")))
}

/// Sends a handshake and joins the connections if it succeeds. Returns the backend's response either way.
pub async fn exchange(
    mut backend: Connection,
    outbound: http::Request<body::Body>,
    client: OnUpgrade,
) -> Result<Response, String> {
    let mut response = backend.send(outbound).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let server = hyper::upgrade::on(&mut response);
        tokio::spawn(task::isolated(async move {
            join(client, server).await;
            drop(backend);
        }));
    }
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, body.map_err(|e| -> body::StreamError { Box::new(e) }).boxed_unsync()))
}

async fn join(client: OnUpgrade, server: OnUpgrade) {
    let (client, server) = match tokio::try_join!(client, server) {
        Ok(pair) => pair,
        Err(error) => return tracing::debug!(%error, "connection upgrade failed"),
    };
    let mut client = TokioIo::new(client);
    let mut server = TokioIo::new(server);
    if let Err(error) = tokio::io::copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER, BUFFER).await {
        tracing::debug!(%error, "a stream ended");
    }
}

/// Opens a SPDY connection to a kubelet.
pub async fn spdy(
    backends: &Backends,
    kubelet: &Endpoint,
    path: &str,
    protocol: &'static str,
) -> Result<TokioIo<Upgraded>, ApiError> {
    let mut kubelet = backends.kubelet(kubelet).await?;
    let request = http::Request::builder()
        .method(Method::POST)
        .uri(path)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, SPDY)
        .header(STREAM_PROTOCOL, protocol)
        .body(full(bytes::Bytes::new()))
        .map_err(ApiError::internal)?;
    let failed = |error: &dyn std::fmt::Display| ApiError::internal(format!("unable to upgrade connection: {error}"));
    let mut response = kubelet.send(request).await.map_err(|e| failed(&e))?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let text = body::read(response.into_body()).await.unwrap_or_default();
        return Err(failed(&String::from_utf8_lossy(&text).trim()));
    }
    hyper::upgrade::on(&mut response).await.map(TokioIo::new).map_err(|e| failed(&e))
}

/// Removes the bearer token from the WebSocket subprotocols, so that it does not leak to the backend.
pub fn strip_bearer_protocol(headers: &mut HeaderMap) {
    let kept: Vec<&str> = websocket::offered(headers).collect();
    let kept = kept.join(", ");
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    if let Ok(value) = HeaderValue::from_str(&kept)
        && !kept.is_empty()
    {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, value);
    }
}
