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

/// Any connection. One type for all keeps the protocols from being compiled several times.
pub trait Stream: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Stream for T {}

pub struct Socket {
    stream: Box<dyn Stream>,
    /// Bytes that were read to find out the protocol.
    pub unread: Bytes,
    /// Notified of all traffic. `None` for HTTP/2, where pings must not count as progress.
    watchdog: Option<Rc<Watchdog>>,
    /// Encoded 1xx responses, which hyper cannot send. They are written when hyper flushes, since it then has nothing
    /// half written.
    pub interim: Rc<RefCell<Vec<u8>>>,
    /// The 1xx responses that are being written, and must be finished before any other data.
    urgent: Bytes,
    buffers: Buffers,
}

/// Estimates the size of hyper's or h2's buffers from their reads and writes. They grow by doubling and never shrink.
#[derive(Default)]
struct Buffers {
    charge: Charge,
    /// The bytes that have been read and may not be parsed yet.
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
        self.unparsed = (length + if continues_head { self.unparsed } else { 0 }).min(MAX_HEAD_BYTES);
        self.input = self.input.max(self.unparsed);
        self.update();
    }

    fn written(&mut self, length: usize, is_blocked: bool) {
        self.output = self.output.max(length);
        self.is_blocked = is_blocked;
        self.update();
    }

    fn update(&mut self) {
        // A buffer that grows by doubling may be up to twice as large as its content.
        self.charge.set(2 * (self.input + self.output) + if self.is_blocked { BACKLOG } else { 0 });
    }
}

impl Socket {
    pub fn new(stream: Box<dyn Stream>, unread: Bytes, watchdog: Option<Rc<Watchdog>>, charge: Charge) -> Socket {
        let buffers = Buffers { charge, ..Buffers::default() };
        Socket { stream, unread, watchdog, interim: Rc::default(), urgent: Bytes::new(), buffers }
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

    /// Reads until the client closes. Unread bytes would make the kernel send a reset, which can destroy the response.
    pub async fn linger(mut self, watchdog: &Watchdog) {
        watchdog.enter(Phase::Head);
        watchdog.guard(tokio::io::copy(&mut self, &mut tokio::io::sink())).await;
    }

    fn poll_urgent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.urgent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.urgent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.urgent.advance(written),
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
        ready!(self.poll_urgent(cx))?;
        let polled = Pin::new(&mut self.stream).poll_write(cx, data);
        self.buffers.written(data.len(), polled.is_pending());
        let written = ready!(polled);
        if let Some(watchdog) = &self.watchdog {
            watchdog.progress();
        }
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.urgent.is_empty() && !self.interim.borrow().is_empty() {
            self.urgent = self.interim.take().into();
        }
        ready!(self.poll_urgent(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
