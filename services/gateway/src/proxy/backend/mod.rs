//! Sends a request to an endpoint of a Service, and retries on another endpoint if the first fails and a retry is safe.

#[cfg(test)]
mod fuzz;
mod http1;
mod http2;
mod parse;
mod pool;
mod stream;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, EXPECT, UPGRADE};
use http::request::Parts;
use http::{Response, StatusCode};
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::Sleep;

pub use self::pool::{Connection, Pool};
use self::stream::Peer;
use super::body::{Next, ProxyError, RequestBody, WaitState};
use super::headers;
use super::watchdog::Phase;
use crate::model::{Transport, Upstream};

/// The maximum number of endpoints that one request tries.
const MAX_ATTEMPTS: usize = 3;
/// The maximum number of informational (1xx) responses before the final one.
const MAX_INTERIM_RESPONSES: u8 = 8;
/// The maximum number of requests in flight whose bodies are buffered. Further ones are streamed.
const MAX_BUFFERED: usize = 128;

/// Passes an informational response on to the client.
pub type Inform<'a> = &'a dyn Fn(Response<()>);
type Deadline = Option<Pin<Box<Sleep>>>;

/// A request on its way to a backend.
pub struct Call<'a> {
    pub head: &'a mut Parts,
    pub upload: &'a mut RequestBody,
    pub transport: &'a Transport,
    pub inform: Inform<'a>,
    pub deadline: &'a mut Deadline,
}

impl Call<'_> {
    /// Polls `step` until it completes, or fails if the idle timeout or the request's deadline expires first.
    async fn wait<T>(
        &mut self,
        mut step: impl FnMut(&mut Context<'_>, &mut Self) -> Poll<Result<T, ProxyError>>,
    ) -> Result<T, ProxyError> {
        poll_fn(|cx| match step(cx, self) {
            Poll::Pending if self.upload.watchdog.is_expired() || has_passed(self.deadline, cx) => {
                Poll::Ready(Err(ProxyError::Timeout))
            }
            polled => polled,
        })
        .await
    }

    /// Applies the routing rule's limits to the request body. If the rule asks for buffering, a body of unknown length
    /// is read in advance, so that an HTTP/1 backend gets a `Content-Length`.
    async fn prepare(&mut self, pool: &Pool, is_http2: bool) -> Result<(), ProxyError> {
        self.upload.limit(self.transport);
        if self.upload.is_end_stream() {
            return Ok(());
        }
        let length = headers::length(&self.head.headers).map_err(|_| ProxyError::Client)?;
        if length.zip(self.transport.max_body_size).is_some_and(|(length, limit)| length > limit) {
            return Err(ProxyError::TooLarge);
        }
        if !self.transport.buffers_requests || is_http2 {
            return Ok(());
        }
        // The gateway reads the body itself, so it answers `Expect: 100-continue` in the backend's place.
        if self.head.headers.remove(EXPECT).is_some() {
            let mut continue_response = Response::new(());
            *continue_response.status_mut() = StatusCode::CONTINUE;
            (self.inform)(continue_response);
        }
        if length.is_none()
            && let Some(slot) = pool.buffered.take(MAX_BUFFERED)
        {
            self.upload.slot = Some(slot);
            if let Some(length) = self.wait(|cx, call| call.upload.poll_buffer(cx)).await? {
                self.head.headers.insert(CONTENT_LENGTH, length.into());
            }
        }
        Ok(())
    }
}

fn has_passed(deadline: &mut Deadline, cx: &mut Context<'_>) -> bool {
    deadline.as_mut().is_some_and(|sleep| sleep.as_mut().poll(cx).is_ready())
}

/// Iterates over the endpoints to try. It starts at the index `first`, or at a random one, and wraps around.
pub fn candidates(upstream: &Upstream, first: Option<usize>) -> impl Iterator<Item = SocketAddr> {
    let endpoints = &upstream.endpoints;
    let first = first.unwrap_or_else(|| if endpoints.len() > 1 { rand::random_range(0..endpoints.len()) } else { 0 });
    endpoints[first..].iter().chain(&endpoints[..first]).take(MAX_ATTEMPTS).copied()
}

/// Returns the response of the first endpoint that gives one, like nginx with `proxy_next_upstream error`.
///
/// # Errors
/// The error of the last attempt. There are no further attempts once a retry is unsafe (RFC 9110, section 9.2.2).
pub async fn send(
    pool: &Rc<Pool>,
    upstream: &Upstream,
    first: Option<usize>,
    mut call: Call<'_>,
) -> Result<Response<BodySource>, ProxyError> {
    // A protocol upgrade, as for a WebSocket, exists only in HTTP/1.1.
    let is_http2 = (upstream.is_http2 || call.transport.is_http2) && !call.head.headers.contains_key(UPGRADE);
    // Count the encoded copy of the head against the client connection's memory. The size is doubled, because a buffer
    // that grows by doubling may be twice as large as its content.
    call.upload.charge.add(2 * headers::head_size(call.head));
    call.prepare(pool, is_http2).await?;
    let mut last_error = ProxyError::Unreachable;
    for address in candidates(upstream, first) {
        let peer = Peer { address, is_http2, tls: call.transport.tls.clone() };
        // Try a pooled connection first, and then a new connection to the same endpoint. The pool may be empty, or the
        // backend may close the pooled connection just as the request arrives.
        for is_pooled in [true, false] {
            let outcome = if is_http2 {
                Box::pin(http2::send(pool, &peer, is_pooled, &mut call)).await
            } else {
                http1::send(pool, &peer, is_pooled, &mut call).await
            };
            // The wait for the backend is over, so the client's timeout applies again.
            call.upload.begin(WaitState::Client);
            last_error = match outcome {
                Ok(mut response) => {
                    if call.transport.has_nginx_headers {
                        headers::remove_hidden(response.headers_mut());
                    }
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            // A retry is safe if the backend cannot have processed the request, or if repeating it is harmless.
            let is_safe = match last_error {
                ProxyError::Unreachable | ProxyError::ConnectTimeout | ProxyError::Handshake | ProxyError::Refused => {
                    true
                }
                ProxyError::Closed => call.head.method.is_idempotent(),
                ProxyError::Client | ProxyError::TooLarge | ProxyError::Backend | ProxyError::Timeout => false,
            };
            // A body that has been partly read cannot be sent again.
            if !is_safe || call.upload.is_consumed {
                return Err(last_error);
            }
        }
    }
    Err(last_error)
}

/// Opens a connection within the time limits of a call.
async fn open(peer: &Peer, call: &mut Call<'_>) -> Result<Connection, ProxyError> {
    let mut opening = Box::pin(Connection::open(peer, call.transport.connect_timeout));
    call.wait(|cx, _| opening.as_mut().poll(cx)).await
}

/// The source of a response's body.
pub enum BodySource {
    Whole(Bytes),
    Http1(Box<http1::Exchange>),
    Http2(Box<http2::Exchange>),
    /// The connection has switched to another protocol, such as WebSocket, so there is no body.
    Upgraded(Option<Connection>),
    /// The rest of the body is lost.
    Broken(ProxyError),
}

/// The body of a response. Reading it also sends the rest of the request, since a backend may answer before the upload
/// is complete.
pub struct ResponseBody {
    source: BodySource,
    upload: RequestBody,
    deadline: Deadline,
}

impl ResponseBody {
    pub fn new(source: BodySource, upload: RequestBody, deadline: Deadline) -> ResponseBody {
        ResponseBody { source, upload, deadline }
    }

    /// Reads to the end, so that the connection can be used again.
    pub async fn discard(mut self) {
        while let Some(Ok(_)) = poll_fn(|cx| Pin::new(&mut self).poll_frame(cx)).await {}
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.upload.watchdog.enter(Phase::Idle);
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = ProxyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Next {
        let ResponseBody { source, upload, deadline } = &mut *self;
        if has_passed(deadline, cx) {
            return Poll::Ready(Some(Err(ProxyError::Timeout)));
        }
        let next = match source {
            BodySource::Whole(bytes) if bytes.is_empty() => None,
            BodySource::Whole(bytes) => Some(Ok(Frame::data(std::mem::take(bytes)))),
            BodySource::Http1(exchange) => ready!(exchange.poll_frame(cx, upload)),
            BodySource::Http2(exchange) => ready!(exchange.poll_frame(cx, upload)),
            BodySource::Upgraded(_) => None,
            BodySource::Broken(failure) => return Poll::Ready(Some(Err(*failure))),
        };
        if let Some(Err(failure)) = next {
            // Store the error and yield once, so that the HTTP server flushes its buffer. Returning the error now would
            // make the server discard that buffer, which may still hold the response's headers.
            *source = BodySource::Broken(failure);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        upload.begin(WaitState::Client);
        upload.watchdog.progress();
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            BodySource::Whole(bytes) => bytes.is_empty(),
            BodySource::Http1(exchange) => exchange.is_complete(),
            BodySource::Http2(exchange) => exchange.is_complete(),
            BodySource::Upgraded(_) => true,
            BodySource::Broken(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            BodySource::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            BodySource::Http1(exchange) => exchange.length().map(SizeHint::with_exact).unwrap_or_default(),
            _ => SizeHint::default(),
        }
    }
}
