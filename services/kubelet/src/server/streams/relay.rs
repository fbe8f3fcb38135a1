//! Joins an upgraded client connection with the runtime's streaming server.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::Response;
use daemon::{task, web};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use streaming::translate::{self, StreamOptions};
use streaming::{tunnel, websocket};
use tokio::net::TcpStream;

use super::ErrorResponse;

/// Serves the stream at `url`. `streams` are those of an exec or attach; a port-forward has none.
///
/// The two WebSocket protocols that runtimes lack end here (KEP-4006), and go on as SPDY.
pub async fn serve(mut request: Request, url: &str, streams: Option<StreamOptions>) -> Result<Response, ErrorResponse> {
    let (outer, inner) = match streams {
        Some(_) => (translate::PROTOCOL, translate::BACKEND_PROTOCOL),
        None => (tunnel::PROTOCOL, tunnel::INNER_PROTOCOL),
    };
    if !websocket::offers(request.headers(), outer) {
        return pass(request, url).await;
    }
    let (accepted, client) =
        websocket::accept(&mut request, Some(outer)).map_err(|error| ErrorResponse::bad_request(error.to_string()))?;
    let headers = [("connection", "Upgrade"), ("upgrade", "SPDY/3.1"), ("x-stream-protocol-version", inner)];
    let headers = headers.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
    let response = handshake(Method::POST, url, headers.into_iter().collect()).await?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response.map(Body::new));
    }
    tokio::spawn(task::isolated(async move {
        match (tokio::try_join!(client, hyper::upgrade::on(response)), streams) {
            (Ok((client, server)), Some(streams)) => translate::run(client, TokioIo::new(server), streams).await,
            (Ok((client, server)), None) => tunnel::run(client, TokioIo::new(server)).await,
            (Err(error), _) => tracing::debug!(%error, "connection upgrade failed"),
        }
    }));
    Ok(accepted.map(|()| Body::empty()))
}

/// Forwards the handshake and, after an upgrade, copies bytes in both directions.
async fn pass(mut request: Request, url: &str) -> Result<Response, ErrorResponse> {
    if !request.headers().contains_key(header::UPGRADE) {
        return Err(ErrorResponse::bad_request("Upgrade request required"));
    }
    let client = hyper::upgrade::on(&mut request);
    let (mut parts, _) = request.into_parts();
    // The client is already authenticated; do not forward its credentials.
    parts.headers.remove(header::AUTHORIZATION);
    let mut response = handshake(parts.method, url, parts.headers).await?;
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
    Ok(response.map(Body::new))
}

async fn handshake(method: Method, url: &str, headers: HeaderMap) -> Result<Response<Incoming>, ErrorResponse> {
    let failed =
        |cause: &dyn std::fmt::Display| ErrorResponse::internal(format!("the runtime's streaming server: {cause}"));
    // cri-dockerd before 0.4.8 leaves out the scheme, and the parser would take the host for a part of the path.
    let scheme = if url.starts_with("//") { "http:" } else { "" };
    let url: Uri = format!("{scheme}{url}").parse().map_err(|e| failed(&e))?;
    let authority = url.authority().ok_or_else(|| failed(&"its address is missing"))?.to_string();
    let tcp = TcpStream::connect(&authority).await.map_err(|e| failed(&e))?;
    tcp.set_nodelay(true).map_err(|e| failed(&e))?;
    let mut sender = web::handshake_http1(&http1::Builder::new(), Box::new(tcp)).await.map_err(|e| failed(&e))?;

    let path = url.path_and_query().map_or("/", |p| p.as_str());
    let onward = http::Request::builder().method(method).uri(path).body(web::body(""));
    let mut onward = onward.map_err(|e| failed(&e))?;
    *onward.headers_mut() = headers;
    onward.headers_mut().insert(header::HOST, authority.parse().map_err(|e| failed(&e))?);
    sender.send_request(onward).await.map_err(|e| failed(&e))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    use super::*;

    #[tokio::test]
    async fn the_address_of_a_stream_needs_no_scheme() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        for scheme in ["http:", ""] {
            let url = format!("{scheme}//{}/cri/exec/token", listener.local_addr().unwrap());
            let server = async {
                let mut connection = BufReader::new(listener.accept().await.unwrap().0);
                let mut request = String::new();
                connection.read_line(&mut request).await.unwrap();
                assert_eq!(request, "POST /cri/exec/token HTTP/1.1\r\n");
                connection.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
                connection
            };
            let client = async { assert!(handshake(Method::POST, &url, HeaderMap::new()).await.is_ok(), "{url}") };
            let _connection = tokio::join!(server, client);
        }
    }
}
