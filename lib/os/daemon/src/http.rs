//! A small HTTP server for health checks and metrics.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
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

pub fn response(status: StatusCode, content_type: &'static str, body: String) -> HttpResponse {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Serves requests by path until the future is dropped. Retries if the address cannot be bound.
pub async fn serve(address: SocketAddr, handler: impl Fn(&str) -> HttpResponse + Clone + Send + Sync + 'static) {
    let mut backoff = Backoff::default();
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => warn!(%address, %error, "failed to listen; retrying"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    info!(%address, "listening");
    serve_on(listener, handler).await;
}

/// Like [`serve`], on a port that is bound already.
pub async fn serve_on(listener: TcpListener, handler: impl Fn(&str) -> HttpResponse + Clone + Send + Sync + 'static) {
    let listener = Listener::pooled(listener);
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = listener.accept().await;
        while connections.try_join_next().is_some() {}
        connections.spawn(task::isolated(serve_connection(stream, handler.clone())));
    }
}

/// Serves `/metrics`, and nothing else, until the future is dropped.
pub async fn serve_metrics(address: SocketAddr, page: impl Fn() -> String + Clone + Send + Sync + 'static) {
    let handler = move |path: &str| match path {
        "/metrics" => response(StatusCode::OK, CONTENT_TYPE, page()),
        _ => response(StatusCode::NOT_FOUND, CONTENT_TYPE, String::new()),
    };
    serve(address, handler).await;
}

async fn serve_connection(stream: Socket, handler: impl Fn(&str) -> HttpResponse) {
    let pass = stream.pass();
    let service = service_fn(|request: Request<Incoming>| {
        let mut response = handler(request.uri().path());
        if pass.is_half_spent() {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        async move { Ok::<_, Infallible>(response) }
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    let server = server.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    // Client disconnects are not worth logging.
    let _ = server.serve_connection(TokioIo::new(stream), service).await;
}
