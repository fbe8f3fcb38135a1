//! The limits that apply to one connection until its client has authenticated.
//!
//! Such a connection is closed after a timeout, may send only a limited number of bytes, and can be evicted from its
//! listener's pool of unauthenticated connections. The server controls the limits through [`PreAuthLimits`], and the
//! socket applies them through [`LimitEnforcer`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::listener::SharedPool;
use super::{AbortHandle, aborted};

/// The time that a client has to authenticate. Upstream's API server allows the same for the headers of a request.
const TIMEOUT: Duration = Duration::from_secs(32);
const EXTENDED_TIMEOUT: Duration = Duration::from_secs(600);
/// Reading pauses after this many bytes. The connection is not closed, because a large body may follow a token that the
/// server is still checking.
const READ_LIMIT: usize = 128 << 10;
/// The memory that a request is assumed to take. In HTTP/2, a request of a dozen bytes makes the server keep this much.
const REQUEST_BYTES: usize = 4 << 10;

/// The server's handle to the limits of one connection.
#[derive(Clone, Debug)]
pub struct PreAuthLimits(Arc<State>);

#[derive(Debug)]
struct State {
    pool: Arc<SharedPool>,
    /// The connection's ID in the pool.
    id: u64,
    accepted_at: Instant,
    /// The pool calls `abort` on this handle to evict the connection.
    evicted: AbortHandle,
    received: AtomicUsize,
    is_lifted: AtomicBool,
    is_extended: AtomicBool,
}

impl PreAuthLimits {
    /// Lifts all limits permanently. Call it when the client has presented valid credentials.
    pub fn lift(&self) {
        if !self.0.is_lifted.swap(true, Ordering::AcqRel) {
            self.0.pool.remove(self.0.id);
            // The socket's reader may be paused at the read limit. The reader has registered its waker with `evicted`,
            // so wake it through that handle, without aborting.
            self.0.evicted.wake_reader();
        }
    }

    /// Extends the timeout to ten minutes from the start of the connection, for a credential that is slow to check.
    pub fn extend_timeout(&self) {
        self.0.is_extended.store(true, Ordering::Relaxed);
    }

    /// Charges one request to the byte limit of the listener's pool, unless the limits have been lifted.
    pub fn count_request(&self) {
        if self.is_active() {
            self.0.pool.lock().charge(self.0.id, REQUEST_BYTES);
        }
    }

    /// Returns true if half of `TIMEOUT` (even if it was extended) or half of `READ_LIMIT` is used up. The server
    /// should then close the connection gracefully, before a limit interrupts a request.
    #[must_use]
    pub fn is_half_used(&self) -> bool {
        self.is_active() && (self.0.accepted_at.elapsed() > TIMEOUT / 2 || self.received() > READ_LIMIT / 2)
    }

    /// Returns true until the limits are lifted.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.0.is_lifted.load(Ordering::Acquire)
    }

    fn received(&self) -> usize {
        self.0.received.load(Ordering::Relaxed)
    }
}

/// Applies the [`PreAuthLimits`] to the reads and writes of a socket. Dropping it removes the connection from the pool.
#[derive(Debug)]
pub(super) struct LimitEnforcer {
    pub(super) limits: PreAuthLimits,
    timer: Pin<Box<Sleep>>,
}

impl LimitEnforcer {
    pub(super) fn new(pool: Arc<SharedPool>, id: u64, evicted: AbortHandle) -> Self {
        let state = State {
            pool,
            id,
            accepted_at: Instant::now(),
            evicted,
            received: AtomicUsize::new(0),
            is_lifted: AtomicBool::new(false),
            is_extended: AtomicBool::new(false),
        };
        Self { limits: PreAuthLimits(Arc::new(state)), timer: Box::pin(sleep(TIMEOUT)) }
    }

    /// Fails if the connection has timed out or was evicted. If neither has happened yet, registers the task to be
    /// woken on the timeout, on eviction, or when the limits are lifted.
    pub(super) fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !self.limits.is_active() {
            return Ok(());
        }
        let state = &self.limits.0;
        if state.is_extended.load(Ordering::Relaxed) {
            self.timer.as_mut().reset(state.accepted_at + EXTENDED_TIMEOUT);
        }
        if state.evicted.poll_aborted(cx).is_ready() {
            return Err(aborted("too many clients have not authenticated"));
        }
        if self.timer.as_mut().poll(cx).is_ready() {
            return Err(aborted("the client has not authenticated in time"));
        }
        Ok(())
    }

    pub(super) fn may_read(&self) -> bool {
        !self.limits.is_active() || self.limits.received() < READ_LIMIT
    }

    pub(super) fn count_received(&self, bytes: usize) {
        if bytes > 0 && self.limits.is_active() {
            self.limits.0.received.fetch_add(bytes, Ordering::Relaxed);
            self.limits.0.pool.lock().charge(self.limits.0.id, bytes);
        }
    }
}

impl Drop for LimitEnforcer {
    fn drop(&mut self) {
        self.limits.0.pool.remove(self.limits.0.id);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::socket::{Listener, Socket};

    async fn connection() -> (TcpStream, Socket) {
        let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(tcp.local_addr().unwrap()).await.unwrap();
        (client, Listener::from(tcp).accept().await.0)
    }

    #[tokio::test(start_paused = true)]
    async fn connections_time_out_unless_their_limits_are_lifted() {
        // Each case has what the server does, and the seconds until a read ends. 3600 s is the test's own timeout.
        let cases = [
            (PreAuthLimits::count_request as fn(&PreAuthLimits), 32),
            (PreAuthLimits::extend_timeout, 600),
            (PreAuthLimits::lift, 3600),
        ];
        for (action, seconds) in cases {
            let (_client, mut socket) = connection().await;
            let begun = Instant::now();
            action(&socket.pre_auth_limits());
            let _ = tokio::time::timeout(Duration::from_secs(3600), socket.read_u8()).await;
            assert_eq!(begun.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_times_out_too() {
        let (_client, mut socket) = connection().await;
        // 64 MiB is more than the socket buffers hold, so the write blocks.
        let error = socket.write_all(&vec![0; 64 << 20]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn reading_pauses_at_the_limit_until_it_is_lifted() {
        let (mut client, mut socket) = connection().await;
        tokio::spawn(async move { client.write_all(&vec![7; 2 * READ_LIMIT]).await });
        socket.read_exact(&mut vec![0; READ_LIMIT]).await.unwrap();
        let limits = socket.pre_auth_limits();
        assert!(socket.read_u8().now_or_never().is_none() && limits.is_half_used());
        tokio::spawn(async move { limits.lift() });
        assert_eq!(socket.read_to_end(&mut Vec::new()).await.unwrap(), READ_LIMIT);
    }
}
