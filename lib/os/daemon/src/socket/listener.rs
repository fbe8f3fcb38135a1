//! A TCP listener whose clients are strangers until their server admits them.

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

const POOL_CAPACITY: usize = 256;

/// Bounds the number, the bytes and the time of connections whose [`PreAuthLimits`](super::PreAuthLimits) is not admitted.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    pool: Arc<SharedPool>,
}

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
    /// Allows more strangers, for a port whose clients come in bursts from one address, such as a load balancer's.
    #[must_use]
    pub fn busy(tcp: TcpListener) -> Self {
        Self::new(tcp, SharedPool::new(4 * POOL_CAPACITY))
    }

    /// Shares its places with all such listeners of the process, for ports that tenants can multiply.
    pub(crate) fn pooled(tcp: TcpListener) -> Self {
        static POOL: LazyLock<Arc<SharedPool>> = LazyLock::new(|| SharedPool::new(POOL_CAPACITY));
        Self::new(tcp, Arc::clone(&POOL))
    }

    fn new(tcp: TcpListener, pool: Arc<SharedPool>) -> Self {
        // A crowd waits in the kernel for its turn.
        if let Err(error) = listen(&tcp, Backlog::MAXCONN) {
            tracing::warn!(%error, "failed to lengthen the backlog");
        }
        Self { tcp, pool }
    }

    /// Waits for a client and for its place. If cancelled, it may drop that client.
    pub async fn accept(&self) -> (Socket, SocketAddr) {
        // Lets handshakes advance, and evicted connections close, as fast as new ones come.
        tokio::task::yield_now().await;
        let (stream, peer) = loop {
            match self.tcp.accept().await {
                Ok(pair) => break pair,
                Err(error) => tracing::warn!(%error, "accept failed"),
            }
            // Out of descriptors: closing connections will free some; spinning would not.
            sleep(Duration::from_millis(50)).await;
        };
        let _ = stream.set_nodelay(true);
        let evicted = AbortHandle::default();
        loop {
            let inserted = self.pool.lock().insert(peer.ip(), &evicted, Instant::now());
            match inserted {
                Ok(id) => return (Socket::new(stream, LimitEnforcer::new(self.pool.clone(), id, evicted)), peer),
                Err(retry_at) => _ = timeout_at(retry_at, self.pool.slot_freed.notified()).await,
            }
        }
    }
}
