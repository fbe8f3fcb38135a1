//! The HTTPS port, and the headers of every response.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::{Shutdown, accept};
use http::HeaderValue;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::reply::{Refusal, Request, Response};
use crate::routes::{Browser, Routes};

/// Unless a response has its own. Only the page may run scripts.
const HEADERS: &[(&str, &str)] = &[
    ("cache-control", "no-store"),
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];
/// For all tabs of a browser together.
const MAX_STREAMS: u32 = 250;
const SEND_BUFFER: usize = 64 << 10;
/// A connection without a session is closed in good order after this, before the port's limit cuts a download off.
const PATIENCE: Duration = Duration::from_secs(16);

pub async fn serve(listener: TcpListener, tls: Arc<rustls::ServerConfig>, routes: Arc<Routes>, shutdown: Shutdown) {
    accept::tls(listener, tls, shutdown, move |stream, peer| connection(stream, peer, Arc::clone(&routes))).await;
}

async fn connection(stream: accept::Connection, peer: SocketAddr, routes: Arc<Routes>) {
    let browser = Arc::new(Browser::new(peer.ip().to_canonical(), stream.get_ref().0.pass()));
    let served = Arc::clone(&browser);
    let service = service_fn(move |request| {
        let (routes, browser) = (Arc::clone(&routes), Arc::clone(&served));
        // Boxed, or a watch would keep the room of this large future for as long as it lasts.
        Box::pin(async move { Ok::<_, Infallible>(answer(&routes, &browser, request).await) })
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(SEND_BUFFER);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        .initial_stream_window_size(128 << 10)
        .initial_connection_window_size(256 << 10)
        .max_send_buf_size(SEND_BUFFER)
        // An ID token with many groups.
        .max_header_list_size(64 << 10)
        .keep_alive_interval(Duration::from_secs(30));
    let mut serving = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    // A browser that leaves is no error.
    while timeout(PATIENCE, &mut serving).await.is_err() {
        if !browser.is_signed_in() {
            serving.as_mut().graceful_shutdown();
            return drop(timeout(PATIENCE, serving).await);
        }
    }
}

async fn answer(routes: &Routes, browser: &Browser, request: Request) -> Response {
    browser.pass.count_request();
    let mut response = routes.answer(browser, request).await.unwrap_or_else(Refusal::into_response);
    for (name, value) in HEADERS {
        response.headers_mut().entry(*name).or_insert(HeaderValue::from_static(value));
    }
    response
}
