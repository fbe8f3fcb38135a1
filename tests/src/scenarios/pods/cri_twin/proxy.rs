//! A gRPC proxy that takes the place of containerd's socket and records the calls.

use std::path::Path;
use std::sync::{Arc, OnceLock, mpsc};

use anyhow::Result;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixListener;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::ServiceExt as _;

/// The bytes of one call, with gRPC's framing.
pub struct Call {
    /// Of the form `/PACKAGE.SERVICE/METHOD`.
    pub path: String,
    pub request: Bytes,
    /// The first frame, which is enough for an ID.
    pub response: Arc<OnceLock<Bytes>>,
}

/// Moves the socket aside, and serves new connections for as long as the runtime lasts.
pub async fn intercept(socket: &Path) -> Result<mpsc::Receiver<Call>> {
    let moved = socket.with_extension("real");
    std::fs::rename(socket, &moved)?;
    let listener = UnixListener::bind(socket)?;
    let server = cri_api::connect_unix(moved);
    let (record, calls) = mpsc::channel();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let server = server.clone();
            let record = record.clone();
            let service = service_fn(move |request| forward(request, server.clone(), record.clone()));
            let stream = TokioIo::new(cri_api::with_valid_authority(stream));
            tokio::spawn(
                hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service),
            );
        }
    });
    Ok(calls)
}

async fn forward(request: Request<Incoming>, server: Channel, record: mpsc::Sender<Call>) -> Result<Response<Body>> {
    if !request.uri().path().starts_with("/runtime.v1.") {
        return Ok(server.oneshot(request.map(Body::new)).await?);
    }
    let (head, body) = request.into_parts();
    let request = body.collect().await?.to_bytes();
    let first = Arc::new(OnceLock::new());
    record.send(Call { path: head.uri.path().to_owned(), request: request.clone(), response: Arc::clone(&first) })?;
    let response = server.oneshot(Request::from_parts(head, Body::new(Full::new(request)))).await?;
    Ok(response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            if let Some(data) = frame.data_ref() {
                first.get_or_init(|| data.clone());
            }
            frame
        }))
    }))
}
