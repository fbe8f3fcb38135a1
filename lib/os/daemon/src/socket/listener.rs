//! A TCP listener that limits the resources that unauthenticated clients can use.
//!
//! Every accepted connection starts in a [`PreAuthPool`]. It leaves the pool when the server lifts its limits, when it
//! is closed, or when it is evicted to make space for others.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::socket::{Backlog, listen};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::limits::LimitEnforcer;
use super::pool::PreAuthPool;
use super::{AbortHandle, Socket};

/// The default limit on unauthenticated connections.
const POOL_CAPACITY: usize = 256;

/// Limits the number, the received bytes and the lifetime of connections, until the server calls
/// [`PreAuthLimits::lift`](super::PreAuthLimits::lift) for them.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    pool: Arc<SharedPool>,
}

/// The pool that a listener shares with its connections.
#[derive(Debug)]
pub(super) struct SharedPool {
    pool: Mutex<PreAuthPool>,
    slot_freed: Notify,
}

impl SharedPool {
    fn new(capacity: usize) -> Arc<SharedPool> {
        Arc::new(SharedPool { pool: Mutex::new(PreAuthPool::new(capacity)), slot_freed: Notify::new() })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, PreAuthPool> {
        self.pool.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn remove(&self, id: u64) {
        self.lock().remove(id);
        self.slot_freed.notify_one();
    }
}

impl From<TcpListener> for Listener {
    fn from(tcp: TcpListener) -> Self {
        Self::new(tcp, SharedPool::new(POOL_CAPACITY))
    }
}

impl Listener {
    /// Allows four times as many unauthenticated connections. Use it for a port whose clients come in bursts from one
    /// address, for example through a load balancer.
    #[must_use]
    pub fn busy(tcp: TcpListener) -> Self {
        Self::new(tcp, SharedPool::new(4 * POOL_CAPACITY))
    }

    /// Shares one pool with all other listeners made by this function. Use it for ports that tenants can create in
    /// unlimited numbers, such as health check node ports.
    pub(crate) fn pooled(tcp: TcpListener) -> Self {
        static POOL: LazyLock<Arc<SharedPool>> = LazyLock::new(|| SharedPool::new(POOL_CAPACITY));
        Self::new(tcp, Arc::clone(&POOL))
    }

    fn new(tcp: TcpListener, pool: Arc<SharedPool>) -> Self {
        // While the pool is full, new clients wait in the kernel's accept queue, so make that queue as long as
        // possible.
        if let Err(error) = listen(&tcp, Backlog::MAXCONN) {
            tracing::warn!(%error, "failed to lengthen the backlog");
        }
        Self { tcp, pool }
    }

    /// Accepts a connection, and waits until the pool has space for it. Cancelling the future may drop that connection.
    pub async fn accept(&self) -> (Socket, SocketAddr) {
        // Yield, so that handshakes make progress and evicted connections close as fast as new ones arrive.
        tokio::task::yield_now().await;
        let (stream, peer) = loop {
            match self.tcp.accept().await {
                Ok(pair) => break pair,
                Err(error) => tracing::warn!(%error, "accept failed"),
            }
            // The process is probably out of file descriptors. Wait for connections to close instead of spinning.
            sleep(Duration::from_millis(50)).await;
        };
        let _ = stream.set_nodelay(true);
        // The pool triggers this handle to close the connection if it has to evict it.
        let evicted = AbortHandle::default();
        loop {
            let inserted = self.pool.lock().insert(peer.ip(), &evicted, Instant::now());
            match inserted {
                Ok(id) => return (Socket::new(stream, LimitEnforcer::new(self.pool.clone(), id, evicted)), peer),
                // The pool is full, and no connection may be evicted before `retry_at`.
                Err(retry_at) => _ = timeout_at(retry_at, self.pool.slot_freed.notified()).await,
            }
        }
    }
}
