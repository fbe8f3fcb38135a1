//! The pooled HTTPS connection behind a client.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use daemon::Reloading;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, USER_AGENT};
use http::{Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::{Mutex, RwLock};

use crate::error::Error;
use crate::kubeconfig::{self, Access};
use crate::metrics;

/// Interval and timeout of the HTTP/2 pings that detect a dead connection under open requests or watches.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The requests and watches on one connection. Beyond the server's limit of 1,000, hyper would make further ones wait.
const STREAMS_MAX: usize = 500;

/// The bytes that may wait for one reader.
const STREAM_WINDOW: u32 = 512 << 10;
/// Room for all streams, so that those which are not read hold up no other. An adaptive window is the same for both.
const CONNECTION_WINDOW: u32 = 2 * STREAMS_MAX as u32 * STREAM_WINDOW;

/// A server and the credentials for it.
#[derive(Debug)]
pub(crate) struct Connection {
    access: Access,
    server: String,
    authorization: RwLock<Option<HeaderValue>>,
    user_agent: HeaderValue,
    http: RwLock<Arc<Pool>>,
    /// The pool shared by all token clients derived from this one. They differ only in a request header.
    token_pool: OnceLock<Arc<Pool>>,
    /// The kubeconfig, with the generation that `http` was last made from.
    file: Option<(Reloading<Access>, AtomicU64)>,
}

type Http = HttpClient<HttpsConnector<HttpConnector>, Full<Bytes>>;

/// The connections with one set of TLS credentials. Each reference to one stands for an open stream.
#[derive(Debug)]
struct Pool {
    access: Access,
    connections: Mutex<Vec<Arc<Http>>>,
}

impl Pool {
    fn new(access: &Access) -> Result<Arc<Pool>, Error> {
        Ok(Arc::new(Pool { access: access.clone(), connections: Mutex::new(vec![Arc::new(http(access)?)]) }))
    }

    fn reserve_stream(&self) -> Result<Arc<Http>, Error> {
        let mut connections = self.connections.lock();
        if let Some(free) = connections.iter().find(|one| Arc::strong_count(one) <= STREAMS_MAX) {
            return Ok(Arc::clone(free));
        }
        let fresh = Arc::new(http(&self.access)?);
        connections.push(Arc::clone(&fresh));
        Ok(fresh)
    }
}

impl Connection {
    pub fn new(access: &Access) -> Result<Self, Error> {
        let http = RwLock::new(Pool::new(access)?);
        let authorization = RwLock::new(access.token.as_deref().map(bearer).transpose()?);
        let server = access.server.trim_end_matches('/').to_owned();
        let token_pool = OnceLock::new();
        let access = access.clone();
        let user_agent = user_agent();
        Ok(Connection { access, server, authorization, user_agent, http, token_pool, file: None })
    }

    /// Creates a connection that follows the certificate in a kubeconfig.
    pub fn from_kubeconfig(path: &Path) -> Result<Self, Error> {
        let owned = path.to_owned();
        let file = Reloading::new(&[path], move || kubeconfig::load(&owned))?;
        let first = Self::new(&file.current())?;
        Ok(Connection { file: Some((file, AtomicU64::new(0))), ..first })
    }

    /// Returns the pool for a new request. A renewed certificate gets a new one, since the server ends the old
    /// connections when their certificate expires.
    fn pool(&self) -> Arc<Pool> {
        if let Some((file, used)) = &self.file {
            let generation = file.generation();
            if used.fetch_max(generation, Ordering::Relaxed) < generation {
                match Pool::new(&file.current()) {
                    Ok(fresh) => *self.http.write() = fresh,
                    Err(error) => tracing::warn!(%error, "keeping the previous client certificate"),
                }
            }
        }
        self.http.read().clone()
    }

    /// Switches new connections to the certificate and key in `pem`. Open connections are unaffected.
    pub fn set_certificate(&self, pem: &[u8]) -> Result<(), Error> {
        let certificate = Some((pem.to_vec(), pem.to_vec()));
        let fresh = Pool::new(&Access { certificate, ..self.access.clone() })?;
        *self.http.write() = fresh;
        Ok(())
    }

    /// Derives a connection to the same server that authenticates with only a token.
    pub fn with_token(&self, token: &str) -> Result<Self, Error> {
        let access = Access { certificate: None, token: Some(token.to_owned()), ..self.access.clone() };
        let shared = match self.token_pool.get() {
            Some(shared) => shared.clone(),
            None => {
                let fresh = Pool::new(&access)?;
                self.token_pool.get_or_init(|| fresh).clone()
            }
        };
        Ok(Connection {
            authorization: RwLock::new(Some(bearer(token)?)),
            server: self.server.clone(),
            user_agent: self.user_agent.clone(),
            http: RwLock::new(shared),
            token_pool: OnceLock::new(),
            file: None,
            access,
        })
    }

    /// Replaces the token. Requests in flight keep the old one.
    pub fn set_token(&self, token: &str) -> Result<(), Error> {
        *self.authorization.write() = Some(bearer(token)?);
        Ok(())
    }

    /// Sends a request and waits for the response headers. The response's extensions reserve its stream.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<(&str, Bytes)>,
    ) -> Result<Response<Incoming>, Error> {
        let mut builder = Request::builder()
            .method(&method)
            .uri(format!("{}{path}", self.server))
            .header(ACCEPT, accept)
            .header(USER_AGENT, self.user_agent.clone());
        if let Some(value) = self.authorization.read().clone() {
            builder = builder.header(AUTHORIZATION, value);
        }
        if let Some((content_type, _)) = &body {
            builder = builder.header(CONTENT_TYPE, *content_type);
        }
        let bytes = body.map(|(_, bytes)| bytes).unwrap_or_default();
        let request = builder.body(Full::new(bytes)).map_err(|e| Error::Request(e.to_string()))?;
        let stream = self.pool().reserve_stream()?;
        let started = Instant::now();
        let response = stream.request(request).await.map(|mut response| {
            response.extensions_mut().insert(stream);
            response
        });
        let code = response.as_ref().ok().map(Response::status);
        metrics::observe_request(self.server.trim_start_matches("https://"), &method, code, started.elapsed());
        response.map_err(|error| Error::Connection { server: self.server.clone(), reason: with_causes(&error) })
    }
}

/// Creates a client with the TLS credentials of `access`.
fn http(access: &Access) -> Result<Http, Error> {
    // Another part of the process may have chosen the provider already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let https = HttpsConnectorBuilder::new()
        .with_tls_config(tls_config(access)?)
        .https_only()
        .enable_all_versions()
        .wrap_connector(connector);
    Ok(HttpClient::builder(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .timer(TokioTimer::new())
        .http2_keep_alive_interval(KEEP_ALIVE)
        .http2_keep_alive_timeout(KEEP_ALIVE)
        .http2_initial_stream_window_size(STREAM_WINDOW)
        .http2_initial_connection_window_size(CONNECTION_WINDOW)
        .build(https))
}

/// Builds a User-Agent such as `kubelet/0.1.0`, from which the server derives the field manager.
fn user_agent() -> HeaderValue {
    let program = std::env::args_os().next().map(std::path::PathBuf::from);
    let name = program.as_deref().and_then(|p| p.file_name()).map_or_else(|| "corten".into(), |n| n.to_string_lossy());
    HeaderValue::from_str(&format!("{name}/{}", env!("CARGO_PKG_VERSION")))
        .unwrap_or(HeaderValue::from_static(concat!("corten/", env!("CARGO_PKG_VERSION"))))
}

fn bearer(token: &str) -> Result<HeaderValue, Error> {
    HeaderValue::from_str(&format!("Bearer {token}")).map_err(|e| Error::Request(format!("token: {e}")))
}

fn tls_config(access: &Access) -> Result<rustls::ClientConfig, Error> {
    let bad = |description: &str, reason: pki::Error| {
        Error::Request(format!("{description} for {}: {reason}", access.server))
    };
    let mut tls = pki::Roots::from_pem(&access.ca).map_err(|e| bad("certificate authority", e))?.client();
    if let Some((certificate, key)) = &access.certificate {
        pki::present(&mut tls, pki::certified_key(certificate, key).map_err(|e| bad("client certificate", e))?);
    }
    Ok(tls)
}

fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}
