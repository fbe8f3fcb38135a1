//! Passes a person's requests on to the API server, with that person's credentials and nothing else.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use daemon::task;
use daemon::web::{self, Body};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HOST, SEC_WEBSOCKET_PROTOCOL, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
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

/// The WebSocket protocol that carries a session, as a browser can set no header there.
pub const SESSION_PROTOCOL: &str = "session.corten.dev.";

const SENT: &[&str] = &["accept", "accept-encoding", "content-type"];
const RETURNED: &[&str] = &["content-encoding", "content-type", "retry-after", "warning"];
const UPGRADE: &[&str] =
    &["connection", "upgrade", "sec-websocket-accept", "sec-websocket-key", "sec-websocket-version"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// What waits for a tab that does not read. The connection's window has room for all of its streams.
const STREAM_WINDOW: u32 = 128 << 10;
const CONNECTION_WINDOW: u32 = 64 << 20;

pub struct Api {
    address: SocketAddr,
    tls: ClientConfig,
    authorization: Option<HeaderValue>,
    connection: Mutex<Option<http2::SendRequest<Body>>>,
}

fn unreachable(error: impl std::error::Error) -> HttpError {
    HttpError::unavailable(format!("the API server does not answer: {}", daemon::chain(&error)))
}

fn only(headers: &HeaderMap, names: &[&str]) -> HeaderMap {
    let chosen = headers.iter().filter(|(name, _)| names.contains(&name.as_str()));
    chosen.map(|(name, value)| (name.clone(), value.clone())).collect()
}

impl Api {
    pub fn new(address: SocketAddr, tls: ClientConfig, token: Option<&str>) -> Result<Api, HttpError> {
        let authorization = token.map(|token| HeaderValue::try_from(format!("Bearer {token}"))).transpose();
        let authorization = authorization.map_err(|_| HttpError::invalid("a token is one line of ASCII"))?;
        Ok(Api { address, tls, authorization, connection: Mutex::default() })
    }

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

    async fn send(&self, mut request: http::Request<Body>) -> Result<http::Response<Incoming>, HttpError> {
        *request.uri_mut() =
            format!("https://{}{}", self.address, request.uri()).parse().map_err(HttpError::invalid)?;
        let mut cached = self.connection.lock().await;
        let mut sender = match cached.clone().filter(|sender| !sender.is_closed()) {
            Some(sender) => sender,
            None => {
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
        from: IpAddr,
        body: Body,
    ) -> Result<http::Request<Body>, HttpError> {
        // The audit log names the browser's address.
        let request = http::Request::builder().method(method).uri(target).header("x-forwarded-for", from.to_string());
        let mut request = request.header(USER_AGENT, "corten-dashboard").body(body).map_err(HttpError::invalid)?;
        request.headers_mut().extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));
        Ok(request)
    }

    /// Returns the name under which the API server knows these credentials.
    pub async fn user(&self, from: IpAddr) -> Result<String, HttpError> {
        const REVIEW: &str = r#"{"apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview"}"#;
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        let mut request = self.request(http::Method::POST, path, from, web::body(REVIEW))?;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let (head, body) = self.send(request).await?.into_parts();
        let answer: Value = serde_json::from_slice(&reply::read(body, 1 << 20).await?).unwrap_or_default();
        match answer["status"]["userInfo"]["username"].as_str() {
            Some(user) if user != "system:anonymous" => Ok(user.to_owned()),
            _ if head.status.is_server_error() || head.status == StatusCode::TOO_MANY_REQUESTS => {
                Err(HttpError::unavailable(&answer["message"]))
            }
            _ => Err(HttpError::unauthorized("the API server does not accept this token")),
        }
    }

    /// `target` is the path and query at the API server.
    pub async fn forward(
        &self,
        request: http::Request<Body>,
        target: &str,
        from: IpAddr,
    ) -> Result<Response, HttpError> {
        let (head, body) = request.into_parts();
        let mut request = self.request(head.method, target, from, body)?;
        request.headers_mut().extend(only(&head.headers, SENT));
        Ok(returned(self.send(request).await?))
    }

    /// Joins a WebSocket to the API server's, until either closes or `until` completes.
    pub async fn upgrade(
        &self,
        mut request: Request,
        target: &str,
        from: IpAddr,
        until: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Response, HttpError> {
        let mut own = self.request(http::Method::GET, target, from, web::body(""))?;
        let protocols: Vec<_> =
            protocols(request.headers()).filter(|name| !name.starts_with(SESSION_PROTOCOL)).collect();
        let header = |name: HeaderName, value: String| Ok((name, value.try_into().map_err(HttpError::invalid)?));
        own.headers_mut().extend(only(request.headers(), UPGRADE));
        let added: [Result<(_, HeaderValue), HttpError>; 2] =
            [header(SEC_WEBSOCKET_PROTOCOL, protocols.join(", ")), header(HOST, self.address.to_string())];
        own.headers_mut().extend(added.into_iter().collect::<Result<Vec<_>, _>>()?);
        let stream = self.dial(b"http/1.1").await?;
        let mut sender = web::handshake_http1(&http1::Builder::new(), stream).await.map_err(unreachable)?;
        let mut answer = sender.send_request(own).await.map_err(unreachable)?;
        if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Ok(returned(answer));
        }
        let ends = [hyper::upgrade::on(&mut request), hyper::upgrade::on(&mut answer)];
        tokio::spawn(task::isolated(async move {
            let [browser, server] = ends;
            let (Ok(browser), Ok(server)) = tokio::join!(browser, server) else { return };
            let (mut browser, mut server) = (TokioIo::new(browser), TokioIo::new(server));
            tokio::select! {
                _ = tokio::io::copy_bidirectional(&mut browser, &mut server) => {}
                () = until => {}
            }
        }));
        let mut response = Response::new(web::body(""));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        *response.headers_mut() = only(answer.headers(), &[UPGRADE, &["sec-websocket-protocol"]].concat());
        Ok(response)
    }
}

/// Lists the protocols that a WebSocket's client offers.
pub fn protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim)
}

/// Through the subresources `proxy`, any pod can write this answer. It must set no cookie and send nobody elsewhere.
fn returned(answer: http::Response<Incoming>) -> Response {
    let (head, body) = answer.into_parts();
    let mut response = Response::new(Body::new(body.map_err(Into::into)));
    (*response.status_mut(), *response.headers_mut()) = (head.status, only(&head.headers, RETURNED));
    response
}
