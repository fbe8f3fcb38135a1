//! The body of a proxied request, and helpers that send and receive bodies on HTTP/2 streams.
//!
//! Bodies are streamed unless the route's rule asks to buffer them. [`RequestBody`] also enforces the rule's size limit
//! and timeouts, and keeps a copy for request mirrors.

use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use hyper::body::{Body, Frame, Incoming};
use tokio::sync::oneshot;

use super::accounting::Charge;
use super::headers;
use super::policy::Permit;
use super::state::Slots;
use super::watchdog::{Phase, Watchdog};
use crate::model::Transport;

/// The largest body that is mirrored.
const MIRRORED_SIZE: usize = 256 << 10;
/// The largest body that is buffered.
const BUFFERED_SIZE: usize = 1 << 20;

/// The reason why a request could not be proxied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    #[error("the request's body is incomplete or malformed")]
    Client,
    #[error("the request's body is too large")]
    TooLarge,
    #[error("the backend accepts no connection")]
    Unreachable,
    #[error("the backend has not accepted a connection in time")]
    ConnectTimeout,
    #[error("the TLS handshake with the backend has failed")]
    Handshake,
    /// The backend has not seen the request, or says that it has not acted on it.
    #[error("the backend has refused the request")]
    Refused,
    #[error("the backend has closed the connection without an answer")]
    Closed,
    #[error("the backend's answer is incomplete or malformed")]
    Backend,
    #[error("the backend has not answered in time")]
    Timeout,
}

/// The next part of a body, if there is one.
pub type Next = Poll<Option<Result<Frame<Bytes>, ProxyError>>>;

pub enum Source {
    Http1(Incoming),
    Http2(RecvStream),
    Whole(Bytes),
}

/// What a request is waiting for, which decides the timeout that applies.
#[derive(Clone, Copy)]
pub enum WaitState {
    /// The client must send or receive data.
    Client,
    /// The backend must receive more of the request.
    Send,
    /// The backend must send more of the response.
    Read,
}

/// The timeout for each [`WaitState`], expressed as a [`Phase`] of the request's [`Watchdog`]. The watchdog is the
/// timer that ends a request which makes no progress, and its phase determines how long it waits.
#[derive(Clone, Copy)]
struct Timeouts {
    client: Phase,
    send: Phase,
    read: Phase,
}

/// A copy of a body for request mirrors.
#[derive(Default)]
struct MirrorCopy {
    bytes: Vec<u8>,
    /// Each mirror receives the copy once it is complete.
    senders: Vec<oneshot::Sender<Bytes>>,
}

/// The body of a request.
pub struct RequestBody {
    source: Source,
    pub watchdog: Rc<Watchdog>,
    /// The memory that the request and its response use. It counts against the client connection until this body is
    /// dropped.
    pub charge: Charge,
    /// True once part of the body has been read, so that the request cannot be retried.
    pub is_consumed: bool,
    /// The bytes that may still arrive before the body is too large.
    allowance: u64,
    /// The beginning of the body, if it was read ahead.
    buffered: Vec<u8>,
    /// Counts this body against the limit on bodies that are read ahead.
    pub slot: Option<Slots>,
    /// Counts the request against the limit that the Ingress annotation `limit-connections` sets.
    pub permit: Option<Permit>,
    /// `None` unless the rule sets a send or read timeout.
    timeouts: Option<Timeouts>,
    copy: MirrorCopy,
}

impl RequestBody {
    pub fn new(source: Source, watchdog: Rc<Watchdog>) -> RequestBody {
        RequestBody {
            source,
            watchdog,
            charge: Charge::default(),
            is_consumed: false,
            allowance: u64::MAX,
            buffered: Vec::new(),
            slot: None,
            permit: None,
            timeouts: None,
            copy: MirrorCopy::default(),
        }
    }

    /// Applies a rule's size limit and idle timeouts.
    pub fn limit(&mut self, transport: &Transport) {
        self.allowance = transport.max_body_size.unwrap_or(u64::MAX);
        if transport.send_timeout.is_some() || transport.read_timeout.is_some() {
            let current = self.watchdog.phase();
            let send = transport.send_timeout.map_or(current, Phase::for_idle_timeout);
            let read = transport.read_timeout.map_or(current, Phase::for_idle_timeout);
            // While the client may still send more of its body, as in a bidirectional stream, the request counts as
            // waiting for the client. The client timeout must therefore be at least as long as the read timeout.
            let client = Phase::Timeout(current.timeout_ticks().max(read.timeout_ticks()));
            self.timeouts = Some(Timeouts { client, send, read });
        }
    }

    /// Switches to the timeout for `state`, so that a slow client does not count against the backend's timeouts.
    pub fn begin(&self, state: WaitState) {
        let Some(timeouts) = self.timeouts else { return };
        let phase = match state {
            WaitState::Client => timeouts.client,
            WaitState::Send => timeouts.send,
            WaitState::Read => timeouts.read,
        };
        if phase != self.watchdog.phase() {
            self.watchdog.enter(phase);
        }
    }

    /// Reads the body into a buffer, and returns its length. Returns `None` if the body exceeds [`BUFFERED_SIZE`]; the
    /// rest is then streamed. The trailers of a fully buffered body are lost.
    pub fn poll_buffer(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<usize>, ProxyError>> {
        while self.buffered.len() <= BUFFERED_SIZE {
            let Some(frame) = ready!(self.poll_source(cx)).transpose()? else {
                self.source = Source::Whole(Bytes::new());
                return Poll::Ready(Ok(Some(self.buffered.len())));
            };
            let data = frame.into_data().unwrap_or_default();
            // Charge twice the length, since the buffer grows by doubling.
            self.charge.add(2 * data.len());
            self.buffered.extend_from_slice(&data);
        }
        Poll::Ready(Ok(None))
    }

    /// Returns a channel that receives a copy of the complete body. It receives nothing if the body is too large or is
    /// not read to its end.
    pub fn copy(&mut self) -> oneshot::Receiver<Bytes> {
        let (sender, receiver) = oneshot::channel();
        self.copy.senders.push(sender);
        if self.is_end_stream() {
            self.deliver_copy();
        }
        receiver
    }

    fn deliver_copy(&mut self) {
        let MirrorCopy { bytes, senders } = std::mem::take(&mut self.copy);
        let bytes = Bytes::from(bytes);
        for sender in senders {
            let _ = sender.send(bytes.clone());
        }
    }

    fn poll_source(&mut self, cx: &mut Context<'_>) -> Next {
        let mut frame = match &mut self.source {
            Source::Http1(body) => ready!(Pin::new(body).poll_frame(cx)).transpose().map_err(|_| ProxyError::Client)?,
            Source::Http2(stream) => ready!(poll_stream(stream, cx)).map_err(|_| ProxyError::Client)?,
            Source::Whole(bytes) if bytes.is_empty() => None,
            Source::Whole(bytes) => Some(Frame::data(std::mem::take(bytes))),
        };
        if let Some(trailers) = frame.as_mut().and_then(Frame::trailers_mut) {
            headers::clean_trailers(trailers);
        }
        let length = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
        self.allowance = self.allowance.checked_sub(length as u64).ok_or(ProxyError::TooLarge)?;
        self.watchdog.progress();
        if !self.copy.senders.is_empty() {
            let data = frame.as_ref().and_then(Frame::data_ref);
            self.copy.bytes.extend_from_slice(data.map_or(&[][..], |data| data));
            self.charge.add(length);
            // A body that is too large is not mirrored: dropping the senders cancels the mirrors. The copy of a smaller
            // body is complete with the last data frame, or when trailers or the end of the body arrive.
            if self.copy.bytes.len() > MIRRORED_SIZE {
                self.copy = MirrorCopy::default();
            } else if data.is_none() || self.is_end_stream() {
                self.deliver_copy();
            }
        }
        Poll::Ready(frame.map(Ok))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = ProxyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Next {
        let next = if self.buffered.is_empty() {
            ready!(self.poll_source(cx))
        } else {
            Some(Ok(Frame::data(std::mem::take(&mut self.buffered).into())))
        };
        self.is_consumed = true;
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        if !self.buffered.is_empty() {
            return false;
        }
        match &self.source {
            Source::Http1(body) => body.is_end_stream(),
            Source::Http2(stream) => stream.is_end_stream(),
            Source::Whole(bytes) => bytes.is_empty(),
        }
    }
}

/// Reads the next frame of an HTTP/2 stream, and releases its flow-control capacity.
pub fn poll_stream(stream: &mut RecvStream, cx: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
    if let Some(data) = ready!(stream.poll_data(cx)).transpose()? {
        stream.flow_control().release_capacity(data.len())?;
        return Poll::Ready(Ok(Some(Frame::data(data))));
    }
    stream.poll_trailers(cx).map_ok(|trailers| trailers.map(Frame::trailers))
}

/// Sends a body on an HTTP/2 stream, no faster than the peer takes it.
pub struct BodySender {
    stream: SendStream<Bytes>,
    /// Data that waits for capacity in the peer's flow-control window.
    waiting: Bytes,
}

impl BodySender {
    pub fn new(stream: SendStream<Bytes>) -> BodySender {
        BodySender { stream, waiting: Bytes::new() }
    }

    /// Returns true if sending waits for the peer, rather than for more of the body.
    pub fn is_blocked(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Sends until the body ends or the peer resets the stream. Only a failure to read the body is an error.
    pub fn poll(
        &mut self,
        cx: &mut Context<'_>,
        body: &mut (dyn Body<Data = Bytes, Error = ProxyError> + Unpin),
    ) -> Poll<Result<(), ProxyError>> {
        while self.stream.poll_reset(cx).is_pending() {
            if !self.waiting.is_empty() {
                // Wait for any capacity at all. h2 buffers the part of the data that exceeds it.
                self.stream.reserve_capacity(1);
                while self.stream.capacity() == 0 {
                    let Some(Ok(_)) = ready!(self.stream.poll_capacity(cx)) else { return Poll::Ready(Ok(())) };
                }
                let is_last = body.is_end_stream();
                if self.stream.send_data(std::mem::take(&mut self.waiting), is_last).is_err() || is_last {
                    break;
                }
            }
            match ready!(Pin::new(&mut *body).poll_frame(cx)) {
                Some(Ok(frame)) if frame.is_data() => self.waiting = frame.into_data().unwrap_or_default(),
                // A frame that is not data holds the trailers.
                Some(Ok(frame)) => {
                    let mut trailers = frame.into_trailers().unwrap_or_default();
                    headers::remove_hop_by_hop(&mut trailers);
                    let _ = self.stream.send_trailers(trailers);
                    break;
                }
                None => {
                    let is_last = true;
                    let _ = self.stream.send_data(Bytes::new(), is_last);
                    break;
                }
                Some(Err(failure)) => {
                    self.stream.send_reset(h2::Reason::INTERNAL_ERROR);
                    return Poll::Ready(Err(failure));
                }
            }
        }
        Poll::Ready(Ok(()))
    }
}
