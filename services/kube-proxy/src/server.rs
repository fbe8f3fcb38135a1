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
use tokio::net::{TcpListener, TcpStream};
use tracing::{info, warn};

/// Time allowed for a client to send its request headers.
const SILENCE_MAX: Duration = Duration::from_secs(10);

pub type Answer = Response<Full<Bytes>>;

pub fn answer(status: StatusCode, content_type: &'static str, body: String) -> Answer {
    let mut answer = Response::new(Full::new(Bytes::from(body)));
    *answer.status_mut() = status;
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    answer.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    answer
}

/// Serves requests by path until the future is dropped. Retries if the address cannot be bound.
pub async fn serve(address: SocketAddr, answer: impl Fn(&str) -> Answer + Clone + Send + Sync + 'static) {
    let mut backoff = daemon::backoff::Backoff::default();
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => warn!(%address, %error, "failed to listen; retrying"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    info!(%address, "listening");
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                backoff.reset();
                tokio::spawn(converse(stream, answer.clone()));
            }
            Err(error) => {
                warn!(%address, %error, "accept failed");
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

async fn converse(stream: TcpStream, answer: impl Fn(&str) -> Answer) {
    let service = service_fn(|request: Request<Incoming>| {
        let answer = answer(request.uri().path());
        async move { Ok::<_, Infallible>(answer) }
    });
    let mut server = hyper::server::conn::http1::Builder::new();
    let server = server.timer(TokioTimer::new()).header_read_timeout(SILENCE_MAX);
    // Client disconnects are not worth logging.
    let _ = server.serve_connection(TokioIo::new(stream), service).await;
}
