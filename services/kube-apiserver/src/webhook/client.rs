//! Calls one server over pooled connections, with a pool for each of its addresses.

use super::dial::{Address, Connector, Dialer, HTTP1};
use super::{ClientConfig, Credentials, Error, Server, ServiceReference, service};
use crate::proxy::backend::{self, Connection};
use crate::storage::Storage;
use crate::transport::body::{self, Body};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use http::uri::{Authority, PathAndQuery, Scheme, Uri};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use rand::seq::IndexedMutRandom;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Limit for the response to a [`Client::post`]. It leaves room for the largest object in a patch, in Base64.
const MAX_RESPONSE: usize = 4 * body::LIMIT;
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Time after which new requests get new connections, and so a renewed client certificate. Go servers verify it in
/// every request, and would refuse a connection that is never idle once its certificate has expired.
const POOL_LIFETIME: Duration = Duration::from_secs(3600);
const MAX_IDLE_CONNECTIONS: usize = 25;
/// Silence on an HTTP/2 connection after which it is probed, and time for the answer.
const PING: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(15));

/// Keep it for as long as its configuration is unchanged: dropping it closes the idle connections.
pub struct Client {
    authority: Authority,
    path: String,
    service: Option<ServiceReference>,
    dialer: Arc<Dialer>,
    credentials: Credentials,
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
        let (service, pools) = match &config.server {
            Server::Service(reference) => (Some(reference.clone()), Vec::new()),
            Server::Url(_) => (None, vec![Pool::new(&dialer, (host.to_owned(), authority.port_u16().unwrap_or(443)))]),
        };
        let endpoints = Mutex::new(Endpoints { revisions: Vec::new(), pools });
        let credentials = config.credentials.clone();
        Ok(Self { authority, path: uri.path().to_owned(), service, dialer, credentials, endpoints })
    }

    /// Posts JSON to the configured path and returns the body of a successful response. The server learns the
    /// `timeout` from the query.
    pub async fn post(&self, storage: &Storage, agent: &str, json: Vec<u8>, timeout: Duration) -> Result<Bytes, Error> {
        let path = format!("{}?timeout={}s", self.path, timeout.as_millis().div_ceil(1000));
        let exchange = async {
            let request = http::Request::post(&path)
                .header(ACCEPT, "application/json, */*")
                .header(CONTENT_TYPE, "application/json")
                .header(USER_AGENT, agent)
                .body(body::full(json));
            let (head, body) = self.send(storage, request.map_err(|e| Error::Url(e.to_string()))?).await?.into_parts();
            Ok((head, read(body).await?))
        };
        let (head, body) = tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or(Err(Error::Deadline))
            .map_err(|cause| Error::Post(format!("https://{}{path}", self.authority), Box::new(cause)))?;
        if head.status.is_success() {
            return Ok(body);
        }
        let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        Err(Error::of_response(head.status.as_u16(), content_type, &body))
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
        request.headers_mut().extend(self.credentials.authorization()?.map(|value| (AUTHORIZATION, value)));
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
        if let Some(reference) = &self.service {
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
        self.any_pool().ok_or_else(|| Error::NoEndpoints(self.service.iter().map(|s| s.name.as_str()).collect()))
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
        let connections = legacy::Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(MAX_IDLE_CONNECTIONS)
            .http2_keep_alive_interval(PING.0)
            .http2_keep_alive_timeout(PING.1)
            .http2_keep_alive_while_idle(true)
            .build(Connector(dialer.clone(), address.clone()));
        Arc::new(Self { address, connections, made: Instant::now() })
    }
}

async fn read(body: Incoming) -> Result<Bytes, Error> {
    match Limited::new(body, MAX_RESPONSE).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Error::TooLarge(MAX_RESPONSE)),
        Err(_) => Err(Error::Transport("unexpected EOF".into())),
    }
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
