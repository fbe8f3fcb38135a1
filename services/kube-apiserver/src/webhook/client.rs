//! Calls one server over pooled connections, with a pool for each of its addresses.

use super::dial::{Address, Connector, Dialer, HTTP1};
use super::{ClientConfig, Credentials, Error, Server, service};
use crate::proxy::backend::{self, Connection};
use crate::storage::Storage;
use crate::transport::body::{self, Body};
use bytes::Bytes;
use daemon::web;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, RETRY_AFTER, USER_AGENT};
use http::uri::{Authority, PathAndQuery, Scheme, Uri};
use hyper::body::Incoming;
use hyper_util::client::legacy;
use parking_lot::Mutex;
use rand::seq::IndexedMutRandom;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Limit for the response to a [`Client::post`]. It leaves room for the largest object in a patch, in Base64.
const MAX_RESPONSE: usize = 4 * body::LIMIT;
/// The number of retries that client-go makes.
const MAX_RETRIES: usize = 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after which new requests get new connections, and so a renewed client certificate. Go servers verify it in
/// every request, and would refuse a connection that is never idle once its certificate has expired.
const POOL_LIFETIME: Duration = Duration::from_secs(3600);
const MAX_IDLE_CONNECTIONS: usize = 25;
/// Silence on an HTTP/2 connection after which it is probed.
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(15);

/// Keep it for as long as its configuration is unchanged: dropping it closes the idle connections.
pub struct Client {
    authority: Authority,
    path: String,
    dialer: Arc<Dialer>,
    config: ClientConfig,
    endpoints: Mutex<Endpoints>,
}

#[derive(Default)]
struct Endpoints {
    /// Revisions of the Service and of the EndpointSlices that the pools were made from.
    revisions: Vec<i64>,
    pools: Vec<Arc<Pool>>,
}

struct Pool {
    address: Arc<Address>,
    connections: legacy::Client<Connector, Body>,
    made: Instant,
}

impl Client {
    /// Prepares a client without connecting. Fails if the URL or the CA bundle is unusable.
    pub fn new(config: &ClientConfig) -> Result<Self, Error> {
        let url = config.server.url();
        let uri = url.parse::<Uri>().map_err(|error| Error::Url(error.to_string()))?;
        let authority = uri.authority().ok_or(Error::Url(url))?.clone();
        let host = authority.host().trim_matches(['[', ']']);
        let dialer = Arc::new(Dialer::new(config, host)?);
        let pools = match &config.server {
            Server::Service(_) => Vec::new(),
            Server::Url(_) => vec![Pool::new(&dialer, (host.to_owned(), port(&authority)))],
        };
        let endpoints = Mutex::new(Endpoints { revisions: Vec::new(), pools });
        Ok(Self { authority, path: uri.path().to_owned(), dialer, config: config.clone(), endpoints })
    }

    /// Returns the host and port by which requests name the server.
    pub fn authority(&self) -> &str {
        self.authority.as_str()
    }

    /// Posts JSON to the configured path and returns the body of a successful response. The server learns the
    /// `timeout` from the query.
    pub async fn post(&self, storage: &Storage, agent: &str, json: Vec<u8>, timeout: Duration) -> Result<Bytes, Error> {
        let url = format!("https://{}{}?timeout={}s", self.authority, self.path, timeout.as_millis().div_ceil(1000));
        let exchange = async {
            let request = http::Request::post(&url)
                .header(ACCEPT, "application/json, */*")
                .header(CONTENT_TYPE, "application/json")
                .header(USER_AGENT, agent)
                .body(Bytes::from(json))
                .map_err(|e| Error::Url(e.to_string()))?;
            let mut retries = 0;
            loop {
                let response =
                    web::fetch(request.clone(), MAX_RESPONSE, |request| self.route(storage, request)).await?;
                match retry_after(&response).filter(|_| retries < MAX_RETRIES) {
                    Some(delay) => tokio::time::sleep(delay).await,
                    None => return Ok(response.into_parts()),
                }
                retries += 1;
            }
        };
        let started = Instant::now();
        let outcome = tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(Error::Deadline));
        let code = outcome.as_ref().ok().map(|(head, _)| head.status);
        client::metrics::observe_request(self.authority.as_str(), &http::Method::POST, code, started.elapsed());
        let (head, body) = outcome.map_err(|cause| Error::Post(url, Box::new(cause)))?;
        if head.status.is_success() {
            return Ok(body);
        }
        let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Err(Error::of_response(head.status.as_u16(), content_type, &body))
    }

    /// Sends a request to the server in its URL. One to which we were redirected gets none of our credentials.
    async fn route(&self, storage: &Storage, request: http::Request<Bytes>) -> Result<http::Response<Incoming>, Error> {
        let own = &self.authority;
        let is_own = |to: &Authority| to.host().eq_ignore_ascii_case(own.host()) && port(to) == port(own);
        if request.uri().authority().is_some_and(is_own) {
            return self.send(storage, request.map(body::full)).await;
        }
        let server = Server::Url(request.uri().to_string());
        let other = Self::new(&ClientConfig { server, credentials: Credentials::default(), ..self.config.clone() })?;
        other.send(storage, request.map(body::full)).await
    }

    /// Sends a request with its own path and query, and returns as soon as the response begins. Only connecting has a
    /// time limit.
    pub async fn send(
        &self,
        storage: &Storage,
        mut request: http::Request<Body>,
    ) -> Result<http::Response<Incoming>, Error> {
        let path = request.uri().path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let uri = Uri::builder().scheme(Scheme::HTTPS).authority(self.authority.clone()).path_and_query(path).build();
        *request.uri_mut() = uri.map_err(|error| Error::Url(error.to_string()))?;
        // The pool takes this version to mean whichever is negotiated.
        *request.version_mut() = http::Version::HTTP_11;
        request.headers_mut().remove(HOST);
        request.headers_mut().extend(self.config.credentials.authorization()?.map(|value| (AUTHORIZATION, value)));
        self.pick(storage).await?.connections.request(request).await.map_err(|error| Error::of_exchange(&error))
    }

    /// Opens an HTTP/1.1 connection outside the pools, for a request that upgrades it.
    pub async fn connect(&self, storage: &Storage) -> Result<Connection, Error> {
        let stream = self.dialer.dial(&self.pick(storage).await?.address, &[HTTP1]).await?;
        let peer = stream.get_ref().0.peer_addr().map_err(|error| Error::of_io(&error))?;
        backend::start_http(stream, peer).await.map_err(Error::Transport)
    }

    /// Picks one of the server's current addresses at random.
    async fn pick(&self, storage: &Storage) -> Result<Arc<Pool>, Error> {
        let service = if let Server::Service(reference) = &self.config.server { Some(reference) } else { None };
        if let Some(reference) = service {
            let objects = service::objects(storage, reference).await.map_err(|e| Error::Storage(e.to_string()))?;
            let revisions: Vec<i64> = objects.iter().map(|object| object.revision).collect();
            let mut endpoints = self.endpoints.lock();
            if endpoints.pools.is_empty() || endpoints.revisions != revisions {
                let previous = std::mem::take(&mut endpoints.pools);
                let pool = |address: Address| match previous.iter().find(|pool| *pool.address == address) {
                    Some(kept) => kept.clone(),
                    None => Pool::new(&self.dialer, address),
                };
                let objects: Vec<_> = objects.iter().map(|object| object.object()).collect();
                let pools = service::addresses(reference, &objects)?.into_iter().map(pool).collect();
                *endpoints = Endpoints { revisions, pools };
            }
        }
        self.any_pool().ok_or_else(|| Error::NoEndpoints(service.iter().map(|s| s.name.as_str()).collect()))
    }

    fn any_pool(&self) -> Option<Arc<Pool>> {
        let mut endpoints = self.endpoints.lock();
        let pool = endpoints.pools.choose_mut(&mut rand::rng())?;
        if pool.made.elapsed() > POOL_LIFETIME {
            *pool = Pool::new(&self.dialer, (*pool.address).clone());
        }
        Some(pool.clone())
    }
}

impl Pool {
    fn new(dialer: &Arc<Dialer>, address: Address) -> Arc<Self> {
        let address = Arc::new(address);
        let connections = web::pool()
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .http2_keep_alive_interval(PING_INTERVAL)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .http2_keep_alive_while_idle(true)
            .build(Connector(dialer.clone(), address.clone()));
        Arc::new(Self { address, connections, made: Instant::now() })
    }
}

fn port(authority: &Authority) -> u16 {
    authority.port_u16().unwrap_or(443)
}

/// Returns the delay that a busy server asks for, as client-go's `checkWait`.
fn retry_after(response: &http::Response<Bytes>) -> Option<Duration> {
    let seconds = response.headers().get(RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    matches!(response.status().as_u16(), 429 | 500..600).then(|| Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn connections_are_replaced_after_their_lifetime() {
        let client =
            Client::new(&ClientConfig::parse(&serde_json::json!({"url": "https://localhost"}))).expect("valid");
        let first = client.any_pool().expect("a pool");
        for is_kept in [true, false] {
            tokio::time::advance(POOL_LIFETIME * 2 / 3).await;
            assert_eq!(Arc::ptr_eq(&first, &client.any_pool().expect("a pool")), is_kept);
        }
    }
}
