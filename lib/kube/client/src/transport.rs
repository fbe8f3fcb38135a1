//! How a [`crate::Client`] reaches its API server.
//!
//! Services use HTTPS. Tests can supply a [`Transport`] that answers within the process, so that a controller runs
//! unchanged on a simulated cluster and clock.

use std::sync::Arc;

use bytes::Bytes;
use daemon::Failure;
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request, Response};
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::Incoming;

use crate::connection::Connection;
use crate::error::Error;

/// The body of a response. The body of a watch arrives piece by piece.
pub type Body = UnsyncBoxBody<Bytes, Failure>;

/// Answers the requests of a client that was made by [`crate::Client::with_transport`].
pub trait Transport: Send + Sync {
    /// Sends a request, whose URI consists of a path and a query, and waits for the beginning of the response.
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'static, Result<Response<Body>, Error>>;
}

/// The transport of one client and its clones.
#[derive(Clone)]
pub(crate) enum Backend {
    Https(Arc<Connection>),
    Custom(Arc<dyn Transport>),
}

impl Backend {
    /// Returns the HTTPS connection, which holds the credentials.
    pub(crate) fn https(&self) -> Result<&Connection, Error> {
        match self {
            Backend::Https(connection) => Ok(connection),
            Backend::Custom(_) => Err(Error::Request("a custom transport has no credentials".to_owned())),
        }
    }

    /// Sends a request. `body` holds the content type and the content.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        accept: &str,
        body: Option<(&str, Bytes)>,
    ) -> Result<Response<Body>, Error> {
        match self {
            Backend::Https(connection) => connection.send(method, path, accept, body).await.map(boxed),
            Backend::Custom(transport) => {
                let request = Request::builder().method(method).uri(path).header(ACCEPT, accept);
                let request = match body {
                    Some((content_type, content)) => request.header(CONTENT_TYPE, content_type).body(content),
                    None => request.body(Bytes::new()),
                };
                transport.send(request.map_err(|error| Error::Request(error.to_string()))?).await
            }
        }
    }
}

/// Erases the type of the body of a response that hyper has received.
pub(crate) fn boxed(response: Response<Incoming>) -> Response<Body> {
    response.map(|body| body.map_err(Failure::from).boxed_unsync())
}
