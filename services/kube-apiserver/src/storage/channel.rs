//! A gRPC channel to the store that moves to a new connection when the client certificate is renewed. The store ends a
//! connection when its certificate expires, which would fail the calls on it.

use super::connector::Connector;
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::transport::{self, Endpoint};
use tower::util::Oneshot;

#[derive(Clone)]
pub struct Channel(Arc<Inner>);

struct Inner {
    endpoint: Endpoint,
    connector: Connector,
    /// The channel for new calls, with the generation of its certificate. Running calls keep the previous one open.
    current: Mutex<(u64, transport::Channel)>,
}

impl Channel {
    /// Creates a channel that connects on first use.
    pub fn new(endpoint: Endpoint, connector: Connector) -> Self {
        let current = Mutex::new((connector.generation(), endpoint.connect_with_connector_lazy(connector.clone())));
        Self(Arc::new(Inner { endpoint, connector, current }))
    }
}

impl tower::Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = transport::Error;
    type Future = Oneshot<transport::Channel, http::Request<Body>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Inner { endpoint, connector, current } = &*self.0;
        let generation = connector.generation();
        let mut current = current.lock();
        if current.0 < generation {
            *current = (generation, endpoint.connect_with_connector_lazy(connector.clone()));
        }
        Oneshot::new(current.1.clone(), request)
    }
}
