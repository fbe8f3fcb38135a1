//! Proxies an upgraded client connection to the runtime's streaming server.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, Uri, header};
use axum::response::Response;
use daemon::task;
use http_body_util::Empty;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

use super::ErrorResponse;

/// Forwards the handshake to `url` and, after an upgrade, copies bytes in both directions.
pub async fn proxy(mut request: Request, url: &str) -> Result<Response, ErrorResponse> {
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(ErrorResponse::bad_request("Upgrade request required"));
    }
    let failed =
        |cause: &dyn std::fmt::Display| ErrorResponse::internal(format!("the runtime's streaming server: {cause}"));
    let url: Uri = url.parse().map_err(|e| failed(&e))?;
    let authority = url.authority().ok_or_else(|| failed(&"its address is missing"))?.to_string();
    let client = hyper::upgrade::on(&mut request);
    let tcp = TcpStream::connect(&authority).await.map_err(|e| failed(&e))?;
    tcp.set_nodelay(true).map_err(|e| failed(&e))?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(tcp)).await.map_err(|e| failed(&e))?;
    tokio::spawn(task::isolated(connection.with_upgrades()));

    let path = url.path_and_query().map_or("/", |p| p.as_str());
    let mut onward = http::Request::builder()
        .method(request.method())
        .uri(path)
        .body(Empty::<bytes::Bytes>::new())
        .map_err(|e| failed(&e))?;
    *onward.headers_mut() = request.headers().clone();
    // The client is already authenticated; do not forward its credentials.
    onward.headers_mut().remove(header::AUTHORIZATION);
    onward.headers_mut().insert(header::HOST, authority.parse().map_err(|e| failed(&e))?);
    let mut response = sender.send_request(onward).await.map_err(|e| failed(&e))?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let server = hyper::upgrade::on(&mut response);
        tokio::spawn(task::isolated(async move {
            match tokio::try_join!(client, server) {
                Ok((client, server)) => {
                    let mut client = TokioIo::new(client);
                    let mut server = TokioIo::new(server);
                    if let Err(error) = tokio::io::copy_bidirectional(&mut client, &mut server).await {
                        tracing::debug!(%error, "stream closed with an error");
                    }
                }
                Err(error) => tracing::debug!(%error, "connection upgrade failed"),
            }
        }));
    }
    let (parts, body) = response.into_parts();
    Ok(Response::from_parts(parts, Body::new(body)))
}
