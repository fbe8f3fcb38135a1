//! The server side of a client's TCP connection.
//!
//! Reads and writes on a [`Socket`] fail once the client's certificate has expired, when another task aborts the
//! connection, or when the client has not authenticated within the limits that its [`Listener`] sets.

mod limits;
mod listener;
mod pool;

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures_util::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Sleep, sleep};

use limits::LimitEnforcer;
pub use limits::PreAuthLimits;
pub use listener::Listener;

/// Aborts a stream that another task reads.
#[derive(Clone, Debug, Default)]
pub struct AbortHandle(Arc<State>);

#[derive(Debug, Default)]
struct State {
    aborted: AtomicBool,
    waker: AtomicWaker,
}

/// A weak reference to an [`AbortHandle`], for lists of streams that must notice when a stream is gone.
#[derive(Debug)]
pub struct WeakAbortHandle(Weak<State>);

impl AbortHandle {
    /// Aborts the stream and wakes its reader.
    pub fn abort(&self) {
        self.0.aborted.store(true, Ordering::Release);
        self.0.waker.wake();
    }

    /// Wakes the stream's reader without aborting the stream.
    fn wake_reader(&self) {
        self.0.waker.wake();
    }

    pub fn is_aborted(&self) -> bool {
        self.0.aborted.load(Ordering::Acquire)
    }

    /// Completes when the stream is aborted. Only the last task that polled is woken.
    pub fn poll_aborted(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.is_aborted() {
            self.0.waker.register(cx.waker());
        }
        // Check again: the stream may have been aborted before the waker was registered.
        if self.is_aborted() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns a weak reference to this handle.
    pub fn downgrade(&self) -> WeakAbortHandle {
        WeakAbortHandle(Arc::downgrade(&self.0))
    }
}

impl WeakAbortHandle {
    /// Returns the handle, or `None` if the stream is gone.
    pub fn upgrade(&self) -> Option<AbortHandle> {
        self.0.upgrade().map(AbortHandle)
    }

    /// Returns true if the stream still exists.
    pub fn is_alive(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// The socket below a client's TLS connection.
#[derive(Debug)]
pub struct Socket {
    stream: TcpStream,
    enforcer: LimitEnforcer,
    abort: AbortHandle,
    certificate: Option<Expiry>,
    /// True if the handshake has verified the client's certificates.
    pub(crate) is_peer_verified: bool,
}

/// The expiry of the client's certificate. Every read and write compares `at` with the clock. The timer wakes the
/// reader of an idle connection.
#[derive(Debug)]
struct Expiry {
    at: SystemTime,
    timer: Pin<Box<Sleep>>,
}

impl Socket {
    fn new(stream: TcpStream, enforcer: LimitEnforcer) -> Self {
        Self { stream, enforcer, abort: AbortHandle::default(), certificate: None, is_peer_verified: false }
    }

    /// Makes the connection fail at this Unix time in seconds, unless an earlier expiry is set already.
    pub(crate) fn expire_at(&mut self, seconds: i64) {
        let at = SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
        let at = self.certificate.as_ref().map_or(at, |earlier| earlier.at.min(at));
        let left = at.duration_since(SystemTime::now()).unwrap_or_default();
        self.certificate = Some(Expiry { at, timer: Box::pin(sleep(left)) });
    }

    /// Returns the handle that aborts this connection, also after an upgrade to another protocol.
    pub fn abort_handle(&self) -> AbortHandle {
        self.abort.clone()
    }

    /// Returns the handle with which the server lifts the limits on this connection once the client has authenticated.
    pub fn pre_auth_limits(&self) -> PreAuthLimits {
        self.enforcer.limits.clone()
    }

    /// Fails if the connection has exceeded its limits or was aborted, or if the client's certificate has expired.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        self.enforcer.check(cx)?;
        if self.abort.is_aborted() {
            return Err(aborted("the client's credentials are no longer valid"));
        }
        match &self.certificate {
            Some(certificate) if SystemTime::now() >= certificate.at => {
                Err(aborted("the client's certificate has expired"))
            }
            _ => Ok(()),
        }
    }
}

fn aborted(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, reason)
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check(cx)?;
        let before = buffer.filled().len();
        let result =
            if this.enforcer.may_read() { Pin::new(&mut this.stream).poll_read(cx, buffer) } else { Poll::Pending };
        this.enforcer.count_received(buffer.filled().len() - before);
        // Register for a wake-up on an abort and on the certificate's expiry, so that an idle connection fails too.
        if result.is_pending() {
            if this.abort.poll_aborted(cx).is_ready() {
                return Poll::Ready(this.check(cx));
            }
            if let Some(certificate) = &mut this.certificate
                && certificate.timer.as_mut().poll(cx).is_ready()
            {
                return Poll::Ready(Err(aborted("the client's certificate has expired")));
            }
        }
        result
    }
}

/// Writes fail under the same conditions as reads. If only reads were checked, a server that is busy with queued
/// requests could keep sending responses to a client whose credentials are no longer valid.
impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
