//! The HTTP server that all services share. This module serves simple ports for health checks and metrics;
//! [`connection`] serves a single connection for servers that have their own accept loop.

pub mod connection;

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use hyper_util::rt::TokioTimer;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tracing::{info, warn};

use crate::backoff::Backoff;
use crate::metrics::CONTENT_TYPE;
use crate::socket::{Listener, Socket};
use crate::task;

/// Time allowed for a client to send its request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

pub type HttpResponse = Response<Full<Bytes>>;

/// Answers a request, given its path and headers.
type AsyncHandler = Arc<dyn Fn(&str, &HeaderMap) -> BoxFuture<'static, HttpResponse> + Send + Sync>;

pub fn response(status: StatusCode, content_type: &'static str, body: String) -> HttpResponse {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Answers a request for a page of metrics, compressed if the request accepts gzip.
pub fn metrics_response(request_headers: &HeaderMap, page: String) -> HttpResponse {
    let compressed = if accepts_gzip(request_headers) { gzip(page.as_bytes()).ok() } else { None };
    let mut response = response(StatusCode::OK, CONTENT_TYPE, page);
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    if let Some(compressed) = compressed {
        *response.body_mut() = Full::new(Bytes::from(compressed));
        response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    }
    response
}

/// Returns true if `Accept-Encoding` names gzip with a weight above zero.
pub fn accepts_gzip(request_headers: &HeaderMap) -> bool {
    let lists = request_headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|clause| {
        let mut parts = clause.split(';').map(str::trim);
        let is_gzip = parts.next().is_some_and(|coding| coding.eq_ignore_ascii_case("gzip"));
        let mut weights = parts.filter_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok());
        is_gzip && weights.all(|weight| weight > 0.0)
    })
}

/// Compresses for speed rather than size.
///
/// # Errors
/// The encoder fails.
pub fn gzip(body: &[u8]) -> std::io::Result<Vec<u8>> {
    // The initial capacity is a guess at the compressed size.
    let mut encoder = GzEncoder::new(Vec::with_capacity(body.len() / 8), Compression::fast());
    encoder.write_all(body)?;
    encoder.finish()
}

/// Serves requests by path and headers until the future is dropped. Retries if the address cannot be bound.
pub async fn serve(
    address: SocketAddr,
    handler: impl Fn(&str, &HeaderMap) -> HttpResponse + Clone + Send + Sync + 'static,
) {
    serve_on(bind_with_retries(address).await, handler).await;
}

async fn bind_with_retries(address: SocketAddr) -> TcpListener {
    let mut backoff = Backoff::default();
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => warn!(%address, %error, "failed to listen; retrying"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    info!(%address, "listening");
    listener
}

/// Like [`serve`], on a port that is bound already.
pub async fn serve_on(
    listener: TcpListener,
    handler: impl Fn(&str, &HeaderMap) -> HttpResponse + Clone + Send + Sync + 'static,
) {
    let handler: AsyncHandler = Arc::new(move |path, headers| std::future::ready(handler(path, headers)).boxed());
    accept_connections(listener, handler).await;
}

async fn accept_connections(listener: TcpListener, handler: AsyncHandler) {
    let listener = Listener::pooled(listener);
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await;
        // Free the tasks of connections that have ended.
        while connections.try_join_next().is_some() {}
        connections.spawn(task::isolated(serve_connection(stream, handler.clone())));
    }
}

/// Serves `/metrics`, and nothing else, until the future is dropped.
pub async fn serve_metrics(address: SocketAddr, page: impl Fn() -> String + Clone + Send + Sync + 'static) {
    let handler = move |path: &str, headers: &HeaderMap| match path {
        "/metrics" => metrics_response(headers, page()),
        _ => response(StatusCode::NOT_FOUND, CONTENT_TYPE, String::new()),
    };
    serve(address, handler).await;
}

/// Like [`serve_metrics`], for a `page` function that blocks. `page` runs on a blocking thread, for one request at a
/// time.
pub async fn serve_blocking_metrics(address: SocketAddr, page: impl Fn() -> String + Send + 'static) {
    let page = Arc::new(tokio::sync::Mutex::new(page));
    let handler: AsyncHandler = Arc::new(move |path, headers| {
        if path != "/metrics" {
            return std::future::ready(response(StatusCode::NOT_FOUND, CONTENT_TYPE, String::new())).boxed();
        }
        let page = Arc::clone(&page);
        let headers = headers.clone();
        Box::pin(async move {
            // The thread keeps the lock even if the client disconnects.
            let page = page.lock_owned().await;
            task::blocking(move || metrics_response(&headers, page())).await
        })
    });
    accept_connections(bind_with_retries(address).await, handler).await;
}

async fn serve_connection(stream: Socket, handler: AsyncHandler) {
    let pre_auth_limits = stream.pre_auth_limits();
    let handler = connection::Handler::new(move |request| {
        let response = handler(request.uri().path(), request.headers());
        // Clients of these ports never authenticate, so the limits on the connection's lifetime and received bytes are
        // never lifted. Ask the client to reconnect before a limit interrupts a request.
        let is_last = pre_auth_limits.is_half_used();
        async move {
            let mut response = response.await;
            if is_last {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            response
        }
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    let server = server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    // Client disconnects are not worth logging.
    let _ = connection::serve_http1(server, Box::new(stream), handler).await;
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use http_body_util::BodyExt as _;

    use super::*;

    #[tokio::test]
    async fn metrics_are_compressed_only_if_accepted() {
        for (accepted, is_compressed) in [
            ("", false),
            ("identity", false),
            ("gzip", true),
            ("zstd, GZIP;q=0.5", true),
            ("gzip; q=0.000", false),
            ("x-gzipped", false),
        ] {
            let headers = HeaderMap::from_iter([(header::ACCEPT_ENCODING, HeaderValue::from_static(accepted))]);
            let (head, body) = metrics_response(&headers, "a 1\n".to_owned()).into_parts();
            assert_eq!(head.headers[header::CONTENT_TYPE], CONTENT_TYPE);
            assert_eq!(head.headers.contains_key(header::CONTENT_ENCODING), is_compressed, "{accepted}");
            let body = body.collect().await.unwrap().to_bytes();
            let mut text = Vec::new();
            if is_compressed {
                flate2::read::GzDecoder::new(&*body).read_to_end(&mut text).unwrap();
            } else {
                text.extend(body);
            }
            assert_eq!(text, b"a 1\n", "{accepted}");
        }
    }
}
