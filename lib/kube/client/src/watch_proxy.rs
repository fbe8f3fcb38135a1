//! The client side of the node's watch proxy. The proxy is part of `machined` and lets the services on a node share
//! watches of the API server. It speaks the Kubernetes API over HTTP/1.1 on a Unix socket.

use std::time::Instant;

use daemon::web;
use http::header::ACCEPT;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::client::conn::http1::Builder;
use tokio::net::UnixStream;

use crate::metrics;
pub use crate::watch::LINE_LIMIT_BYTES;

pub const SOCKET: &str = "/run/corten/watch-proxy.sock";
/// The proxy's status while it cannot reach an API server.
pub const UNREACHABLE: StatusCode = StatusCode::BAD_GATEWAY;
/// The read buffer's size, equal to an HTTP/2 frame. By default, a long list would grow hyper's buffer to 400 KiB,
/// which an idle watch then keeps.
const BUFFER_BYTES: usize = 16 << 10;

/// Requests a watch. Returns `None` if there is no proxy or the proxy is not authorized; the caller must then ask the
/// API server directly. Other error responses are returned, because the API server would respond in the same way.
pub(crate) async fn send(path: &str, accept: &str) -> Option<Response<Incoming>> {
    let started = Instant::now();
    let stream = UnixStream::connect(SOCKET).await.ok()?;
    let mut sender = web::handshake_http1(Builder::new().max_buf_size(BUFFER_BYTES), Box::new(stream)).await.ok()?;
    let request = Request::get(path).header(ACCEPT, accept).body(web::body("")).ok()?;
    let response = sender.send_request(request).await.ok()?;
    metrics::observe_request(SOCKET, &Method::GET, Some(response.status()), started.elapsed());
    match response.status() {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => None,
        _ => Some(response),
    }
}
