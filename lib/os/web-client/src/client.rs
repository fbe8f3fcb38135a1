//! Pooled HTTP/1.1 connections to any URL, with or without TLS.

use std::time::Duration;

use bytes::Bytes;
use failures::Failure;
use http::header::USER_AGENT;
use http::{HeaderValue, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::util::MapResponse;

use super::{Error, LenientEof, content, redirect};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_CONNECTIONS: usize = 25;
/// The default `User-Agent`. Some web application firewalls refuse requests without that header.
const AGENT: &str = concat!("corten/", env!("CARGO_PKG_VERSION"));

pub type Body = UnsyncBoxBody<Bytes, Failure>;

type Stream = MaybeHttpsStream<TokioIo<TcpStream>>;
/// Wraps a connection in [`LenientEof`], which tolerates servers that close the socket without ending TLS properly.
type Wrap = fn(Stream) -> TokioIo<LenientEof<TokioIo<Stream>>>;

pub fn body(bytes: impl Into<Bytes>) -> Body {
    Body::new(Full::new(bytes.into()).map_err(Failure::from))
}

/// A client whose clones share their connections. Requests have absolute URLs.
#[derive(Clone, Debug)]
pub struct Client(legacy::Client<MapResponse<HttpsConnector<HttpConnector>, Wrap>, Body>);

impl Client {
    #[must_use]
    pub fn new(mut tls: rustls::ClientConfig) -> Self {
        tls.alpn_protocols = vec![b"http/1.1".to_vec()];
        let mut tcp = HttpConnector::new();
        // Let the TCP connector accept `https` URLs too. The connector around it adds TLS.
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let wrap: Wrap = |stream| TokioIo::new(LenientEof(TokioIo::new(stream)));
        let connector = MapResponse::new(HttpsConnector::from((tcp, tls)), wrap);
        Self(super::pool().pool_max_idle_per_host(MAX_IDLE_CONNECTIONS).build(connector))
    }

    /// Sends one request, and returns as soon as the response's headers have arrived.
    ///
    /// # Errors
    /// The server is unreachable or untrusted, or does not answer in HTTP.
    pub fn send(
        &self,
        mut request: Request<Body>,
    ) -> impl Future<Output = Result<Response<Incoming>, Error>> + Send + use<> {
        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static(AGENT));
        let response = self.0.request(request);
        async {
            response.await.map_err(|error| match pki::VerifyError::find_in(&error) {
                Some(error) => Error::Certificate(error.clone()),
                None => Error::Exchange(error),
            })
        }
    }

    /// Like [`Self::send`], but follows redirects and sends `user:password@` from the URL as basic authentication.
    ///
    /// # Errors
    /// Fails like [`Self::send`], and on an invalid URL, too many redirects, or a redirect that changes the scheme to
    /// anything but HTTPS. A status such as 404 or 500 is not an error.
    pub async fn follow(&self, request: Request<Bytes>) -> Result<Response<Incoming>, Error> {
        redirect::follow(request, |request| self.send(request.map(body))).await
    }

    /// Like [`Self::follow`], but returns the whole decoded body of at most `limit` bytes.
    ///
    /// # Errors
    /// Fails like [`Self::follow`]. Also returns [`Error::TooLarge`] if the body exceeds `limit` before or after
    /// decoding, and [`Error::Truncated`] or [`Error::Gzip`] if the body is damaged.
    pub async fn fetch(&self, request: Request<Bytes>, limit: usize) -> Result<Response<Bytes>, Error> {
        content::fetch(request, limit, |request| self.send(request.map(body))).await
    }
}
