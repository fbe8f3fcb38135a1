//! The HTTPS server. It sets the limits of each connection, closes connections that have no session, and adds security
//! headers to every response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use daemon::http::connection::{self, Handler};
use daemon::{Shutdown, accept};
use futures_util::FutureExt as _;
use http::HeaderValue;
use hyper_util::rt::TokioTimer;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::reply::{HttpError, Request, Response};
use crate::routes::{BrowserConnection, Routes};

/// The default headers, each of which is added to a response that lacks it. The Content Security Policy here forbids
/// scripts. Only the HTML page overrides it with a policy that allows them.
const HEADERS: &[(&str, &str)] = &[
    ("cache-control", "no-store"),
    ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];
/// The limit on concurrent requests per connection. All tabs of a browser share one connection.
const MAX_STREAMS: u32 = 250;
const SEND_BUFFER: usize = 64 << 10;
/// How often a connection is checked for a session. A connection without a session is shut down gracefully, and
/// dropped after another interval.
///
/// The listener cuts off a connection that has not authenticated within 32 seconds. The interval is half of that, so
/// that responses in progress, such as the files of the sign-in page, have time to finish first.
const SESSION_CHECK_INTERVAL: Duration = Duration::from_secs(16);

pub async fn serve(listener: TcpListener, tls: Arc<rustls::ServerConfig>, routes: Arc<Routes>, shutdown: Shutdown) {
    accept::tls(listener, tls, shutdown, move |stream, peer| connection(stream, peer, Arc::clone(&routes))).await;
}

async fn connection(stream: accept::Connection, peer: SocketAddr, routes: Arc<Routes>) {
    let browser = Arc::new(BrowserConnection::new(peer.ip().to_canonical(), stream.get_ref().0.pre_auth_limits()));
    let served = Arc::clone(&browser);
    let handler = Handler::new(move |request| {
        let (routes, browser) = (Arc::clone(&routes), Arc::clone(&served));
        async move { answer(&routes, &browser, request).await }
    });
    let mut builder = connection::settings();
    builder.http1().max_buf_size(SEND_BUFFER);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_STREAMS)
        // The flow-control windows limit how much of a browser's request bodies is buffered.
        .initial_stream_window_size(128 << 10)
        .initial_connection_window_size(256 << 10)
        .max_send_buf_size(SEND_BUFFER)
        // A session can contain an ID token with many groups.
        .max_header_list_size(64 << 10)
        .keep_alive_interval(Duration::from_secs(30));
    // This future completes at the first check that finds no session.
    let session_missing = async {
        sleep(SESSION_CHECK_INTERVAL).await;
        while browser.is_signed_in() {
            sleep(SESSION_CHECK_INTERVAL).await;
        }
    };
    let session_missing = session_missing.shared();
    tokio::select! {
        // An error only means that the browser has gone away.
        _ = connection::serve_until(builder, Box::new(stream), handler, session_missing.clone().boxed()) => {}
        // Drop the connection if the graceful shutdown takes longer than one interval.
        () = session_missing.then(|()| sleep(SESSION_CHECK_INTERVAL)) => {}
    }
}

async fn answer(routes: &Routes, browser: &BrowserConnection, request: Request) -> Response {
    browser.pre_auth_limits.count_request();
    let mut response = routes.answer(browser, request).await.unwrap_or_else(HttpError::into_response);
    for (name, value) in HEADERS {
        response.headers_mut().entry(*name).or_insert(HeaderValue::from_static(value));
    }
    response
}
