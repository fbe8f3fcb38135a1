//! Proxies a user's requests and WebSockets to the Kubernetes API server. It authenticates with that user's credentials
//! only: the dashboard has none of its own.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use daemon::task;
use daemon::web::{self, Body};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, SEC_WEBSOCKET_PROTOCOL, USER_AGENT};
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;

use crate::reply::{self, HttpError, Request, Response};

/// The prefix of the WebSocket subprotocol that carries a session. A browser cannot set headers on a WebSocket.
pub const SESSION_PROTOCOL: &str = "session.corten.dev.";

/// The headers that are passed on to the API server. All others are dropped.
const REQUEST_HEADERS: &[&str] = &["accept", "accept-encoding", "content-type"];
/// The headers that are passed back to the browser. All others are dropped.
const RESPONSE_HEADERS: &[&str] = &["content-encoding", "content-type", "retry-after", "warning"];
/// The headers of a WebSocket handshake, which are passed on in both directions.
const UPGRADE_HEADERS: &[&str] =
    &["connection", "upgrade", "sec-websocket-accept", "sec-websocket-key", "sec-websocket-version"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 flow-control window of a stream. It limits what is buffered for a browser tab that has stopped reading.
const STREAM_WINDOW: u32 = 128 << 10;
/// The window of the whole connection. It is large enough for all streams, so a stalled stream blocks no others.
const CONNECTION_WINDOW: u32 = 64 << 20;
/// The size limit for the response to a SelfSubjectReview.
const MAX_REVIEW_BYTES: usize = 1 << 20;

/// A client of the API server with the credentials of one user.
pub struct Api {
    address: SocketAddr,
    tls: ClientConfig,
    authorization: Option<HeaderValue>,
    connection: Mutex<Option<http2::SendRequest<Body>>>,
}

fn unreachable(error: impl std::error::Error) -> HttpError {
    HttpError::unavailable(format!("the API server is not responding: {}", daemon::chain(&error)))
}

fn filter_headers(headers: &HeaderMap, names: &[&str]) -> HeaderMap {
    let chosen = headers.iter().filter(|(name, _)| names.contains(&name.as_str()));
    chosen.map(|(name, value)| (name.clone(), value.clone())).collect()
}

impl Api {
    pub fn new(address: SocketAddr, tls: ClientConfig, token: Option<&str>) -> Result<Api, HttpError> {
        let authorization = token.map(|token| HeaderValue::try_from(format!("Bearer {token}"))).transpose();
        let authorization = authorization.map_err(|_| HttpError::invalid("a token must be one line of ASCII text"))?;
        Ok(Api { address, tls, authorization, connection: Mutex::default() })
    }

    /// Opens a TLS connection to the API server, and offers only `protocol` in ALPN.
    async fn dial(&self, protocol: &[u8]) -> Result<Box<dyn web::Stream>, HttpError> {
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![protocol.to_vec()];
        let connect = async {
            let stream = TcpStream::connect(self.address).await?;
            stream.set_nodelay(true)?;
            TlsConnector::from(Arc::new(tls)).connect(self.address.ip().into(), stream).await
        };
        Ok(Box::new(tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(unreachable)?.map_err(unreachable)?))
    }

    /// Sends a request over the cached HTTP/2 connection, and reconnects first if that is closed.
    async fn send(&self, mut request: http::Request<Body>) -> Result<http::Response<Incoming>, HttpError> {
        *request.uri_mut() =
            format!("https://{}{}", self.address, request.uri()).parse().map_err(HttpError::invalid)?;
        let mut cached = self.connection.lock().await;
        let mut sender = match cached.clone() {
            Some(sender) if !sender.is_closed() => sender,
            _ => {
                let mut builder = web::http2();
                builder.initial_stream_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
                let (sender, _) = web::handshake_http2(&builder, self.dial(b"h2").await?).await.map_err(unreachable)?;
                cached.insert(sender).clone()
            }
        };
        drop(cached);
        sender.send_request(request).await.map_err(unreachable)
    }

    fn request(
        &self,
        method: http::Method,
        target: &str,
        client_ip: IpAddr,
        body: Body,
    ) -> Result<http::Request<Body>, HttpError> {
        // `x-forwarded-for` makes the API server's audit log name the browser's address.
        let request =
            http::Request::builder().method(method).uri(target).header("x-forwarded-for", client_ip.to_string());
        let mut request = request.header(USER_AGENT, "corten-dashboard").body(body).map_err(HttpError::invalid)?;
        if let Some(authorization) = &self.authorization {
            request.headers_mut().insert(AUTHORIZATION, authorization.clone());
        }
        Ok(request)
    }

    /// Returns the name under which the API server knows these credentials.
    pub async fn user(&self, client_ip: IpAddr) -> Result<String, HttpError> {
        const REVIEW: &str = r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}"#;
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        let mut request = self.request(http::Method::POST, path, client_ip, web::body(REVIEW))?;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let (head, body) = self.send(request).await?.into_parts();
        let upstream: Value = serde_json::from_slice(&reply::read(body, MAX_REVIEW_BYTES).await?).unwrap_or_default();
        match upstream["status"]["userInfo"]["username"].as_str() {
            Some(user) if user != "system:anonymous" => Ok(user.to_owned()),
            _ if head.status.is_server_error() || head.status == StatusCode::TOO_MANY_REQUESTS => {
                Err(HttpError::unavailable(&upstream["message"]))
            }
            _ => Err(HttpError::unauthorized("the API server does not accept this token")),
        }
    }

    /// Proxies an ordinary request. `target` is the path and query at the API server.
    pub async fn forward(
        &self,
        request: http::Request<Body>,
        target: &str,
        client_ip: IpAddr,
    ) -> Result<Response, HttpError> {
        let (head, body) = request.into_parts();
        let mut request = self.request(head.method, target, client_ip, body)?;
        request.headers_mut().extend(filter_headers(&head.headers, REQUEST_HEADERS));
        Ok(filter_response(self.send(request).await?))
    }

    /// Proxies a WebSocket, such as that of a terminal, until either side closes it or `until` completes.
    pub async fn upgrade(
        &self,
        mut request: Request,
        target: &str,
        client_ip: IpAddr,
        until: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Response, HttpError> {
        let mut outgoing = self.request(http::Method::GET, target, client_ip, web::body(""))?;
        // The subprotocol with the session is the dashboard's own credential, so it is not passed on.
        let protocols: Vec<_> =
            protocols(request.headers()).filter(|name| !name.starts_with(SESSION_PROTOCOL)).collect();
        let header_value = |text: String| HeaderValue::try_from(text.into_bytes()).map_err(HttpError::invalid);
        let headers = outgoing.headers_mut();
        headers.extend(filter_headers(request.headers(), UPGRADE_HEADERS));
        headers.insert(SEC_WEBSOCKET_PROTOCOL, header_value(protocols.join(", "))?);
        headers.insert(HOST, header_value(self.address.to_string())?);
        let stream = self.dial(b"http/1.1").await?;
        let mut sender = web::handshake_http1(&http1::Builder::new(), stream).await.map_err(unreachable)?;
        let mut upstream = sender.send_request(outgoing).await.map_err(unreachable)?;
        if upstream.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(filter_response(upstream));
        }
        let browser = hyper::upgrade::on(&mut request);
        let server = hyper::upgrade::on(&mut upstream);
        tokio::spawn(task::isolated(async move {
            let (Ok(browser), Ok(server)) = tokio::join!(browser, server) else { return };
            let (mut browser, mut server) = (TokioIo::new(browser), TokioIo::new(server));
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut browser, &mut server) => {}
                () = until => {}
            }
        }));
        let mut response = Response::new(web::body(""));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        *response.headers_mut() =
            filter_headers(upstream.headers(), &[UPGRADE_HEADERS, &["sec-websocket-protocol"]].concat());
        Ok(response)
    }
}

/// Lists the protocols that a WebSocket's client offers.
pub fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim)
}

/// Keeps only harmless headers. Through the `proxy` subresources, any pod can be the author of a response, and a pod
/// must not be able to set a cookie or redirect the browser.
fn filter_response(upstream: http::Response<Incoming>) -> Response {
    let (head, body) = upstream.into_parts();
    let mut response = Response::new(Body::new(body.map_err(Into::into)));
    *response.status_mut() = head.status;
    *response.headers_mut() = filter_headers(&head.headers, RESPONSE_HEADERS);
    response
}
