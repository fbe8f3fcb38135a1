//! An HTTP/1.1 client for backends, which runs in the task of the client's connection. hyper's client would need a task
//! for each connection and two channels for each request.

use std::io::Write;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, EXPECT, UPGRADE};
use http::{HeaderMap, Method, Response, StatusCode};
use hyper::body::{Body, Frame};
use tokio::io::AsyncWrite;

use super::parse::{self, Decoder, StatusLine};
use super::pool::{Buffered, Connection, Pool};
use super::{BodySource, Call, Deadline, MAX_INTERIM_RESPONSES, Peer, has_passed};
use crate::proxy::body::{Next, ProxyError, RequestBody, WaitState};
use crate::proxy::headers;

/// How long to wait for a backend's `100 Continue` before sending the body anyway. Some backends never send one.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);
/// A body up to this size fits into the backend's socket buffer, even if the backend does not read.
const SMALL_BODY: u64 = 16 << 10;
/// A response is held back until its body may be complete or this many bytes have arrived. If the body fails right
/// away, the client can then still get status 502.
const PREREAD_SIZE: usize = 16 << 10;
/// The longest time for which a response is held back to wait for [`PREREAD_SIZE`] bytes.
const PREREAD_TIME: Duration = Duration::from_millis(20);
/// More of a request's body is encoded only while the output buffer holds less than this.
const OUTPUT_BUFFER_BYTES: usize = 16 << 10;
/// The amount by which the input buffer grows.
const READ_BYTES: usize = 16 << 10;
/// The input buffer grows when it has less free space than this.
const MIN_READ_BYTES: usize = 4 << 10;

/// The part of a request's body that has not been written to the buffer yet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoder {
    /// The number of bytes that remain. `Length(0)` also marks a chunked body as complete.
    Length(u64),
    Chunked,
    /// The backend accepts no more of the body.
    Broken,
}

/// One request and its response. When the exchange is dropped, its connection returns to the pool if both messages were
/// transferred completely.
pub struct Exchange {
    pool: Rc<Pool>,
    connection: Option<Connection>,
    /// The number of bytes of the connection's output buffer that have been sent.
    sent: usize,
    encoder: Encoder,
    /// Set while the body is held back for the backend's `100 Continue`.
    continue_deadline: Deadline,
    /// The number of bytes of the input buffer that have been searched for the end of the response's headers.
    searched: usize,
    /// The number of 1xx responses so far.
    interim_responses: u8,
    /// The state of the response's body. `Decoder::Length(0)` means that the body is complete, whatever its framing.
    decoder: Decoder,
    /// True if the response's head allows another request on this connection.
    is_reusable: bool,
}

/// Sends a request on a pooled connection if `is_pooled`, and otherwise on a new one. If the pool has no connection,
/// the error is `Refused`, which makes the caller try again with a new connection.
pub async fn send(
    pool: &Rc<Pool>,
    peer: &Peer,
    is_pooled: bool,
    call: &mut Call<'_>,
) -> Result<Response<BodySource>, ProxyError> {
    let mut connection =
        if is_pooled { pool.take(peer).ok_or(ProxyError::Refused)? } else { super::open(peer, call).await? };
    let encoder = write_head(call, &mut connection.inner.output)?;
    // A backend may stop reading a larger body for a while, which must not trigger the TCP user timeout.
    let is_small_body = matches!(encoder, Encoder::Length(..=SMALL_BODY));
    connection.allow_pauses(!is_small_body);
    let has_body = encoder != Encoder::Length(0);
    let expects_continue = has_body && headers::lists(&call.head.headers, &EXPECT, "100-continue");
    let mut exchange = Box::new(Exchange {
        pool: Rc::clone(pool),
        connection: Some(connection),
        sent: 0,
        encoder,
        continue_deadline: expects_continue.then(|| Box::pin(tokio::time::sleep(CONTINUE_TIMEOUT))),
        searched: 0,
        interim_responses: 0,
        decoder: Decoder::UntilClose,
        is_reusable: false,
    });
    let StatusLine { status, reason, .. } = call.wait(|cx, call| exchange.poll_head(cx, call)).await?;
    let answer = if status == StatusCode::SWITCHING_PROTOCOLS {
        if let Some(connection) = &mut exchange.connection {
            connection.upgrade(call.transport.read_timeout);
        }
        BodySource::Upgraded(exchange.connection.take())
    } else {
        let mut preread_deadline = None;
        call.wait(|cx, call| exchange.poll_preread(cx, call.upload, &mut preread_deadline)).await?;
        BodySource::Http1(exchange)
    };
    let mut response = Response::new(answer);
    *response.status_mut() = status;
    // `poll_head` has stored the response's headers in the request's header map.
    *response.headers_mut() = std::mem::take(&mut call.head.headers);
    if let Some(reason) = reason {
        response.extensions_mut().insert(reason);
    }
    Ok(response)
}

/// Writes a request's head, with a framing that [`Exchange::encode`] then enforces.
fn write_head(call: &mut Call<'_>, output: &mut Vec<u8>) -> Result<Encoder, ProxyError> {
    let head = &mut *call.head;
    let encoder = match headers::length(&head.headers).map_err(|_| ProxyError::Client)? {
        Some(length) => {
            head.headers.insert(CONTENT_LENGTH, length.into());
            Encoder::Length(length)
        }
        None if call.upload.is_end_stream() => Encoder::Length(0),
        None => Encoder::Chunked,
    };
    output.clear();
    let (mark, query) = head.uri.query().map_or(("", ""), |query| ("?", query));
    for piece in [head.method.as_str(), " ", head.uri.path(), mark, query, " HTTP/1.1\r\n"] {
        output.extend_from_slice(piece.as_bytes());
    }
    headers::write(&head.headers, output);
    if encoder == Encoder::Chunked {
        output.extend_from_slice(b"transfer-encoding: chunked\r\n");
    }
    output.extend_from_slice(b"\r\n");
    Ok(encoder)
}

impl Exchange {
    pub fn is_complete(&self) -> bool {
        self.decoder == Decoder::Length(0)
    }

    /// Returns the bytes of the body that remain, if they are known.
    pub fn length(&self) -> Option<u64> {
        if let Decoder::Length(length) = self.decoder { Some(length) } else { None }
    }

    /// Sends as much of the request as has arrived from the client and as the backend accepts without blocking.
    fn send(&mut self, cx: &mut Context<'_>, upload: &mut RequestBody) -> Result<(), ProxyError> {
        let Some(Connection { inner: connection }) = &mut self.connection else { return Ok(()) };
        let Buffered { stream, output, .. } = &mut **connection;
        while self.encoder != Encoder::Broken {
            if self.continue_deadline.is_some() && has_passed(&mut self.continue_deadline, cx) {
                self.continue_deadline = None;
            }
            // Fill the buffer before writing, so that a small body goes out together with the head.
            while !matches!(self.encoder, Encoder::Length(0))
                && self.continue_deadline.is_none()
                && output.len() < OUTPUT_BUFFER_BYTES
                && let Poll::Ready(frame) = Pin::new(&mut *upload).poll_frame(cx)
            {
                self.encoder = Self::encode(self.encoder, frame.transpose()?, output)?;
            }
            if output.is_empty() {
                break;
            }
            match Pin::new(&mut *stream).poll_write(cx, &output[self.sent..]) {
                Poll::Pending => break,
                // A failed write is not an error yet, because the backend may have answered before it closed.
                Poll::Ready(Ok(0) | Err(_)) => self.encoder = Encoder::Broken,
                Poll::Ready(Ok(written)) => self.sent += written,
            }
            if self.sent == output.len() {
                output.clear();
                self.sent = 0;
            }
        }
        // The TLS layer may still hold data that did not fit into the socket's buffer.
        let is_blocked = Pin::new(stream).poll_flush(cx).is_pending() || !output.is_empty();
        // Select the timeout according to which side the request is waiting for.
        upload.begin(match self.encoder {
            Encoder::Broken => WaitState::Read,
            _ if is_blocked => WaitState::Send,
            Encoder::Length(0) => WaitState::Read,
            _ => WaitState::Client,
        });
        Ok(())
    }

    /// Appends a frame of the body to `output`, and returns the encoder's next state. `None` or a trailers frame ends
    /// the body.
    fn encode(encoder: Encoder, frame: Option<Frame<Bytes>>, output: &mut Vec<u8>) -> Result<Encoder, ProxyError> {
        match (encoder, frame.as_ref().and_then(Frame::data_ref)) {
            (Encoder::Length(rest), Some(data)) => {
                let rest = rest.checked_sub(data.len() as u64).ok_or(ProxyError::Client)?;
                output.extend_from_slice(data);
                Ok(Encoder::Length(rest))
            }
            (Encoder::Chunked, Some(data)) => {
                if !data.is_empty() {
                    let _ = write!(output, "{:x}\r\n", data.len());
                    output.extend_from_slice(data);
                    output.extend_from_slice(b"\r\n");
                }
                Ok(Encoder::Chunked)
            }
            (Encoder::Chunked, None) => {
                output.extend_from_slice(b"0\r\n");
                if let Some(trailers) = frame.as_ref().and_then(Frame::trailers_ref) {
                    headers::write(trailers, output);
                }
                output.extend_from_slice(b"\r\n");
                Ok(Encoder::Length(0))
            }
            // The body has ended before its declared length.
            _ => Err(ProxyError::Client),
        }
    }

    /// Waits for the final response's head, and passes 1xx responses on to the client. The response's headers are
    /// stored in the request's header map, whose allocation hyper then reuses for the next request.
    fn poll_head(&mut self, cx: &mut Context<'_>, call: &mut Call<'_>) -> Poll<Result<StatusLine, ProxyError>> {
        loop {
            self.send(cx, call.upload)?;
            let Some(Connection { inner: connection }) = &mut self.connection else {
                return Poll::Ready(Err(ProxyError::Backend));
            };
            let header_block = loop {
                if let Some(header_block) = parse::take_header_block(&mut connection.input, &mut self.searched)? {
                    break header_block;
                }
                if !matches!(ready!(poll_fill(connection, cx)), Ok(1..)) {
                    // `Closed` tells the caller that the backend closed the connection without sending anything.
                    let is_silent = connection.input.is_empty() && self.interim_responses == 0;
                    return Poll::Ready(Err(if is_silent { ProxyError::Closed } else { ProxyError::Backend }));
                }
            };
            let line = parse::status_line(&header_block)?;
            let is_upgrade = line.status == StatusCode::SWITCHING_PROTOCOLS;
            // Reject an upgrade that the client has not asked for, and an endless series of 1xx responses.
            if (is_upgrade && !call.head.headers.contains_key(UPGRADE))
                || self.interim_responses == MAX_INTERIM_RESPONSES
            {
                return Poll::Ready(Err(ProxyError::Backend));
            }
            if is_upgrade || !line.status.is_informational() {
                call.head.headers.clear();
                let is_head = call.head.method == Method::HEAD;
                let (decoder, is_reusable) = parse::head(&header_block, &line, is_head, &mut call.head.headers)?;
                self.decoder = decoder;
                self.is_reusable = is_reusable;
                // If the backend sends a final status other than 2xx instead of `100 Continue`, it has declined the
                // body, so the body is not sent.
                if self.continue_deadline.take().is_some() && !line.status.is_success() {
                    self.encoder = Encoder::Broken;
                }
                return Poll::Ready(Ok(line));
            }
            // This is a 1xx response. Pass it on to the client, and keep waiting.
            let mut response = Response::new(());
            let mut headers = HeaderMap::new();
            let is_head = false;
            parse::head(&header_block, &line, is_head, &mut headers)?;
            *response.status_mut() = line.status;
            *response.headers_mut() = headers;
            (call.inform)(response);
            self.interim_responses += 1;
            if line.status == StatusCode::CONTINUE {
                self.continue_deadline = None;
            }
        }
    }

    /// Reads the beginning of the body into the buffer, and fails if it is malformed or cut short. It stops when the
    /// body may be complete, after [`PREREAD_SIZE`] bytes, or at `deadline`, which is set when it first has to wait.
    fn poll_preread(
        &mut self,
        cx: &mut Context<'_>,
        upload: &mut RequestBody,
        deadline: &mut Deadline,
    ) -> Poll<Result<(), ProxyError>> {
        while let Some(Connection { inner: connection }) = &mut self.connection
            && !self.decoder.may_end_within(&connection.input)?
            && connection.input.len() < PREREAD_SIZE
        {
            match poll_fill(connection, cx) {
                Poll::Ready(Ok(1..)) => {}
                Poll::Ready(_) => return Poll::Ready(Err(ProxyError::Backend)),
                Poll::Pending => {
                    self.send(cx, upload)?;
                    let timer = deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(PREREAD_TIME)));
                    return timer.as_mut().poll(cx).map(Ok);
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>, upload: &mut RequestBody) -> Next {
        self.send(cx, upload)?;
        let Some(Connection { inner: connection }) = &mut self.connection else { return Poll::Ready(None) };
        loop {
            let frame = self.decoder.next(&mut connection.input)?;
            if frame.is_some() || self.decoder == Decoder::Length(0) {
                return Poll::Ready(frame.map(Ok));
            }
            match ready!(poll_fill(connection, cx)) {
                Ok(1..) => {}
                Ok(0) if self.decoder == Decoder::UntilClose => self.decoder = Decoder::Length(0),
                _ => return Poll::Ready(Some(Err(ProxyError::Backend))),
            }
        }
    }
}

/// Reads from the backend into the input buffer, and returns the number of new bytes.
fn poll_fill(connection: &mut Buffered, cx: &mut Context<'_>) -> Poll<std::io::Result<usize>> {
    // If the buffer is empty, reuse its front, which is still in the CPU cache.
    let is_rewound = connection.input.is_empty() && connection.input.try_reclaim(READ_BYTES);
    if !is_rewound && connection.input.capacity() - connection.input.len() < MIN_READ_BYTES {
        connection.input.reserve(READ_BYTES);
    }
    tokio_util::io::poll_read_buf(Pin::new(&mut connection.stream), cx, &mut connection.input)
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let is_finished = self.is_reusable && self.is_complete() && self.encoder == Encoder::Length(0);
        let is_clean = |Connection { inner }: &Connection| inner.input.is_empty() && inner.output.is_empty();
        if let Some(connection) = self.connection.take()
            && is_finished
            && is_clean(&connection)
        {
            self.pool.keep(connection);
        }
    }
}
