//! The way to a node's watch proxy, which is a part of machined. It speaks the API's protocol on a Unix socket.

use std::time::Instant;

use bytes::Bytes;
use daemon::task;
use http::header::ACCEPT;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::client::conn::http1::Builder;
use hyper_util::rt::TokioIo;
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
    let (mut sender, connection) =
        Builder::new().max_buf_size(BUFFER_BYTES).handshake(TokioIo::new(stream)).await.ok()?;
    // The response's body reports a failure.
    tokio::spawn(task::isolated(async { drop(connection.await) }));
    let request = Request::get(path).header(ACCEPT, accept).body(Empty::<Bytes>::new()).ok()?;
    let response = sender.send_request(request).await.ok()?;
    metrics::observe_request(SOCKET, &Method::GET, Some(response.status()), started.elapsed());
    (![StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&response.status())).then_some(response)
}
