//! The way to a node's watch proxy, which is a part of machined. It speaks the API's protocol on a Unix socket.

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
/// As a frame of HTTP/2. By default, a long list grows hyper's buffer to 400 KiB, which a quiet watch then keeps.
const BUFFER_BYTES: usize = 16 << 10;

/// Requests a watch. Returns `None` if there is no proxy or it is not authorized, so that the caller must ask the API
/// server itself. Any other failure would meet the caller there too.
pub(crate) async fn send(path: &str, accept: &str) -> Option<Response<Incoming>> {
    let started = Instant::now();
    let stream = UnixStream::connect(SOCKET).await.ok()?;
    let mut sender = web::handshake_http1(Builder::new().max_buf_size(BUFFER_BYTES), Box::new(stream)).await.ok()?;
    let request = Request::get(path).header(ACCEPT, accept).body(web::body("")).ok()?;
    let response = sender.send_request(request).await.ok()?;
    metrics::observe_request(SOCKET, &Method::GET, Some(response.status()), started.elapsed());
    (![StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&response.status())).then_some(response)
}
