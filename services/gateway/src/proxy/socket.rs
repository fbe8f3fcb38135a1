//! Wraps a client's TCP or TLS stream. The wrapper replays the bytes that were read to detect the protocol, reports
//! traffic to the connection's timeout (its watchdog), estimates buffer memory, and injects 1xx responses.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};

use super::accounting::{BACKLOG, Charge};
use super::backend::Connection;
use super::headers::MAX_HEAD_BYTES;
use super::watchdog::{Phase, Watchdog};

/// A TCP or TLS stream. It is used as a trait object, so that the HTTP code is compiled only once for both.
pub trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

pub struct Socket {
    stream: Box<dyn Stream>,
    /// Bytes that were read to find out the protocol.
    pub unread: Bytes,
    /// Notified of all traffic. `None` for HTTP/2, where pings must not count as progress.
    watchdog: Option<Rc<Watchdog>>,
    /// Encoded 1xx responses, which hyper cannot send. They are written when hyper flushes, because at that point they
    /// cannot end up in the middle of hyper's own output.
    pub interim: Rc<RefCell<Vec<u8>>>,
    /// The 1xx responses that are being written, and must be finished before any other data.
    interim_in_flight: Bytes,
    buffers: Buffers,
}

/// Estimates the size of hyper's or h2's buffers from their reads and writes. They grow by doubling and never shrink.
#[derive(Default)]
struct Buffers {
    /// Reports the estimate to the gateway's memory accounting.
    charge: Charge,
    /// The number of bytes that have been read and might not have been parsed yet.
    unparsed: usize,
    /// The largest sizes that the input and the output buffer have reached.
    input: usize,
    output: usize,
    /// True if the last write could not complete, because the client does not read.
    is_blocked: bool,
}

impl Buffers {
    /// Records a read. The reads of one request head add up, since the head stays buffered until it is complete.
    fn read(&mut self, length: usize, continues_head: bool) {
        let still_buffered = if continues_head { self.unparsed } else { 0 };
        self.unparsed = (length + still_buffered).min(MAX_HEAD_BYTES);
        self.input = self.input.max(self.unparsed);
        self.update();
    }

    fn written(&mut self, length: usize, is_blocked: bool) {
        self.output = self.output.max(length);
        self.is_blocked = is_blocked;
        self.update();
    }

    fn update(&mut self) {
        // `BACKLOG` estimates the output that piles up here and in the kernel while the client does not read.
        let backlog = if self.is_blocked { BACKLOG } else { 0 };
        // A buffer that grows by doubling may be up to twice as large as its content.
        self.charge.set(2 * (self.input + self.output) + backlog);
    }
}

impl Socket {
    pub fn new(stream: Box<dyn Stream>, unread: Bytes, watchdog: Option<Rc<Watchdog>>, charge: Charge) -> Socket {
        let buffers = Buffers { charge, ..Buffers::default() };
        Socket { stream, unread, watchdog, interim: Rc::default(), interim_in_flight: Bytes::new(), buffers }
    }

    /// Copies between client and backend until both have closed.
    pub async fn tunnel(mut self, backend: Connection, watchdog: &Watchdog) {
        watchdog.enter(backend.idle_timeout().map_or(Phase::Tunnel, Phase::for_idle_timeout));
        // `early` holds the bytes that the backend has sent right after its response's head.
        let (mut backend, early) = backend.into_parts();
        let copying = async {
            self.write_all(&early).await?;
            self.flush().await?;
            tokio::io::copy_bidirectional(&mut self, &mut backend).await
        };
        watchdog.guard(copying).await;
    }

    /// Discards input until the client closes. Closing a socket with unread bytes would make the kernel send a reset,
    /// which can destroy the response.
    pub async fn linger(mut self, watchdog: &Watchdog) {
        // The timeout for a request head also limits this wait.
        watchdog.enter(Phase::Head);
        watchdog.guard(tokio::io::copy(&mut self, &mut tokio::io::sink())).await;
    }

    fn poll_write_interim(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.interim_in_flight.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.interim_in_flight))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.interim_in_flight.advance(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if self.unread.is_empty() {
            ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        } else {
            let length = self.unread.len().min(buffer.remaining());
            buffer.put_slice(&self.unread.split_to(length));
        }
        // HTTP/2 has no watchdog that tells when a head ends, so all of its reads add up.
        let continues_head = self.watchdog.as_ref().is_none_or(|watchdog| watchdog.phase() == Phase::Head);
        self.buffers.read(buffer.filled().len() - before, continues_head);
        match &self.watchdog {
            // The first bytes of a new request start the timeout for its head.
            Some(watchdog) if watchdog.phase() == Phase::Idle => watchdog.enter(Phase::Head),
            Some(watchdog) => watchdog.progress(),
            None => {}
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_interim(cx))?;
        let polled = Pin::new(&mut self.stream).poll_write(cx, data);
        self.buffers.written(data.len(), polled.is_pending());
        let written = ready!(polled);
        if let Some(watchdog) = &self.watchdog {
            watchdog.progress();
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.interim_in_flight.is_empty() && !self.interim.borrow().is_empty() {
            self.interim_in_flight = self.interim.take().into();
        }
        ready!(self.poll_write_interim(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
