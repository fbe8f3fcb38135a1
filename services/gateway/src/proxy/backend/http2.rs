//! Sends requests to backends over HTTP/2, on connections that many requests share.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use bytes::Bytes;
use daemon::task;
use h2::{Reason, RecvStream};
use http::header::HOST;
use http::{Request, Response, StatusCode, Uri, Version};
use hyper::body::{Body, Frame};

use super::pool::{Multiplexed, Pool, STREAMS};
use super::{BodySource, Call, MAX_INTERIM_RESPONSES, Peer};
use crate::proxy::body::{BodySender, Next, ProxyError, RequestBody, WaitState, poll_stream};
use crate::proxy::headers::MAX_HEAD_BYTES;
use crate::proxy::socket::Socket;

/// The flow-control window of a stream in bytes. The connection's window is the sum of all its streams' windows, so
/// that a slow client cannot block other clients.
const WINDOW: u32 = 128 << 10;
/// The most bytes of one request that are buffered for sending.
const SEND_BUFFER_BYTES: usize = 64 << 10;

/// A request whose response headers have arrived. The request's body may still be uploading.
pub struct Exchange {
    response_body: RecvStream,
    /// The first frame of the response's body, if it arrived together with the response's headers.
    first: Option<Frame<Bytes>>,
    /// Uploads the request's body. `None` if there is nothing left to send.
    body_sender: Option<BodySender>,
    /// Keeps the connection alive until the exchange ends.
    _connection: Rc<Multiplexed>,
}

/// Sends a request on a pooled connection if `is_pooled`, and otherwise on a new one. If the pool has no connection,
/// the error is `Refused`, which makes the caller try again with a new connection.
pub async fn send(
    pool: &Rc<Pool>,
    peer: &Peer,
    is_pooled: bool,
    call: &mut Call<'_>,
) -> Result<Response<BodySource>, ProxyError> {
    let connection =
        if is_pooled { pool.share(peer).ok_or(ProxyError::Refused)? } else { open(pool, peer, call).await? };
    let is_empty = call.upload.is_end_stream();
    let sent = connection.sender.clone().send_request(http2_request(call).ok_or(ProxyError::Client)?, is_empty);
    let (mut pending_response, stream) = sent.map_err(|_| {
        connection.is_usable.set(false);
        ProxyError::Refused
    })?;
    let mut body_sender = if is_empty { None } else { Some(BodySender::new(stream)) };
    let mut interim = 0;
    let response = call.wait(|cx, call| {
        poll_upload(&mut body_sender, cx, call.upload)?;
        // Forward interim (1xx) responses to the client. Status 101 is not allowed in HTTP/2.
        while let Poll::Ready(Some(Ok(response))) = pending_response.poll_informational(cx) {
            interim += 1;
            if interim > MAX_INTERIM_RESPONSES || response.status() == StatusCode::SWITCHING_PROTOCOLS {
                return Poll::Ready(Err(ProxyError::Backend));
            }
            (call.inform)(response);
        }
        Pin::new(&mut pending_response).poll(cx).map_err(|error| failure(&error))
    });
    let (mut head, mut response_body) = response.await?.into_parts();
    // Look at the body once without waiting: if the stream has failed already, the client can still get status 502.
    let first = std::future::poll_fn(|cx| {
        if response_body.is_end_stream() {
            return Poll::Ready(Ok(None));
        }
        match poll_stream(&mut response_body, cx) {
            Poll::Ready(first) => Poll::Ready(first.map_err(|_| ProxyError::Backend)),
            Poll::Pending => Poll::Ready(Ok(None)),
        }
    });
    let first = first.await?;
    // Report the response as HTTP/1.1. The server for HTTP/1.1 clients needs that version, and the server for HTTP/2
    // clients ignores the field.
    head.version = Version::HTTP_11;
    Ok(Response::from_parts(
        head,
        BodySource::Http2(Box::new(Exchange { response_body, first, body_sender, _connection: connection })),
    ))
}

/// Converts a request's head to HTTP/2, where `Host` becomes the authority of the URI.
fn http2_request(call: &Call<'_>) -> Option<Request<()>> {
    let mut request = Request::new(());
    *request.headers_mut() = call.head.headers.clone();
    let host = request.headers_mut().remove(HOST)?;
    let scheme = if call.transport.tls.is_some() { "https" } else { "http" };
    let uri = Uri::builder().scheme(scheme).authority(host.as_bytes());
    *request.uri_mut() = uri.path_and_query(call.head.uri.path_and_query()?.clone()).build().ok()?;
    *request.method_mut() = call.head.method.clone();
    *request.version_mut() = Version::HTTP_2;
    Some(request)
}

/// Classifies an error. After GOAWAY or REFUSED_STREAM the backend has not processed the request, so a retry is safe.
fn failure(error: &h2::Error) -> ProxyError {
    if error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM)) {
        ProxyError::Refused
    } else if error.is_io() {
        ProxyError::Closed
    } else {
        ProxyError::Backend
    }
}

/// Opens an HTTP/2 connection to the backend, and adds it to the pool.
async fn open(pool: &Pool, peer: &Peer, call: &mut Call<'_>) -> Result<Rc<Multiplexed>, ProxyError> {
    let (stream, _) = super::open(peer, call).await?.into_parts();
    let mut builder = h2::client::Builder::new();
    builder.enable_push(false).max_send_buffer_size(SEND_BUFFER_BYTES).initial_max_send_streams(STREAMS as usize);
    builder.initial_window_size(WINDOW).initial_connection_window_size(WINDOW * STREAMS);
    builder.max_header_list_size(u32::try_from(MAX_HEAD_BYTES).unwrap_or(u32::MAX));
    let handshake =
        builder.handshake::<_, Bytes>(Socket::new(Box::new(stream), Bytes::new(), None, Default::default()));
    let (sender, driver) = handshake.await.map_err(|_| ProxyError::Unreachable)?;
    let connection = Rc::new(Multiplexed { sender, is_usable: Cell::new(true), idle: Cell::new(0) });
    let pooled = Rc::downgrade(&connection);
    tokio::task::spawn_local(task::local::isolated(async move {
        let _ = driver.await;
        if let Some(connection) = pooled.upgrade() {
            connection.is_usable.set(false);
        }
    }));
    pool.add(peer.clone(), Rc::clone(&connection));
    Ok(connection)
}

/// Sends more of the request's body, and selects the timeout according to which side the request is waiting for.
fn poll_upload(
    body_sender: &mut Option<BodySender>,
    cx: &mut Context<'_>,
    upload: &mut RequestBody,
) -> Result<(), ProxyError> {
    if let Some(sender) = body_sender.as_mut()
        && let Poll::Ready(outcome) = sender.poll(cx, upload)
    {
        *body_sender = None;
        outcome?;
    }
    // `Read` waits for the backend's response, `Send` waits for the backend to accept more of the body, and `Client`
    // waits for the client to send more of it.
    upload.begin(match body_sender {
        None => WaitState::Read,
        Some(sender) if sender.is_blocked() => WaitState::Send,
        Some(_) => WaitState::Client,
    });
    Ok(())
}

impl Exchange {
    pub fn is_complete(&self) -> bool {
        self.first.is_none() && self.response_body.is_end_stream()
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>, upload: &mut RequestBody) -> Next {
        poll_upload(&mut self.body_sender, cx, upload)?;
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(first)));
        }
        poll_stream(&mut self.response_body, cx).map(|next| next.map_err(|_| ProxyError::Backend).transpose())
    }
}
