//! An HTTP/1.1 connection over TLS with one request in flight.

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Address and credentials of a server.
pub struct Endpoint {
    address: String,
    host: ServerName<'static>,
    tls: TlsConnector,
    token: String,
}

impl Endpoint {
    /// `identity` is a client certificate and its key.
    pub fn new(url: &str, ca: &Path, identity: Option<(&Path, &Path)>, token: &str) -> Result<Self> {
        let address = url.strip_prefix("https://").context("--server must be https://HOST:PORT")?.trim_end_matches('/');
        let (host, _) = address.rsplit_once(':').context("the server's address lacks a port")?;
        let host = ServerName::try_from(host.trim_matches(['[', ']']).to_string())?;
        let tls = TlsConnector::from(daemon::tls::client_config(ca, identity)?);
        Ok(Self { address: address.into(), host, tls, token: token.into() })
    }
}

pub struct Connection {
    requests: SendRequest<Full<Bytes>>,
    authority: String,
    bearer: String,
}

impl Connection {
    pub async fn open(endpoint: &Endpoint) -> Result<Self> {
        let tcp = TcpStream::connect(&endpoint.address).await.with_context(|| endpoint.address.clone())?;
        tcp.set_nodelay(true)?;
        let tls = endpoint.tls.connect(endpoint.host.clone(), tcp).await?;
        let (requests, connection) = handshake(TokioIo::new(tls)).await?;
        tokio::spawn(connection);
        let bearer = if endpoint.token.is_empty() { String::new() } else { format!("Bearer {}", endpoint.token) };
        Ok(Self { requests, authority: endpoint.address.clone(), bearer })
    }

    /// Sends a request without reading the response body. `media` is the Content-Type of `body`.
    pub async fn send(&mut self, method: Method, path: &str, media: &str, body: String) -> Result<Response<Incoming>> {
        let mut request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, &self.authority)
            .header(USER_AGENT, "apibench")
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, media);
        if !self.bearer.is_empty() {
            request = request.header(AUTHORIZATION, &self.bearer);
        }
        self.requests.ready().await?;
        Ok(self.requests.send_request(request.body(Full::new(body.into()))?).await?)
    }

    /// Starts a watch, retrying as clients do if the server is overloaded.
    pub async fn watch(&mut self, path: &str) -> Result<Incoming> {
        loop {
            let response =
                self.send(Method::GET, &format!("{path}?watch=1"), "application/json", String::new()).await?;
            let (head, body) = response.into_parts();
            if head.status.is_success() {
                return Ok(body);
            }
            let text = body.collect().await?.to_bytes();
            let retry_after = head.headers.get(RETRY_AFTER).and_then(|seconds| seconds.to_str().ok()?.parse().ok());
            match retry_after {
                Some(seconds) => tokio::time::sleep(Duration::from_secs(seconds)).await,
                None => bail!("watch {path}: {}: {}", head.status, String::from_utf8_lossy(&text)),
            }
        }
    }

    /// Sends a request and reads the response, which must be successful.
    pub async fn call(&mut self, method: Method, path: &str, media: &str, body: String) -> Result<Bytes> {
        let description = format!("{method} {path}");
        let response = self.send(method, path, media, body).await.with_context(|| description.clone())?;
        let status = response.status();
        let text = response.into_body().collect().await?.to_bytes();
        if !status.is_success() {
            bail!("{description}: {status}: {}", String::from_utf8_lossy(&text));
        }
        Ok(text)
    }
}
