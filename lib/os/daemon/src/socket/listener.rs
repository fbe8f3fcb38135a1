//! A TCP listener whose clients are strangers until their server admits them.

use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::socket::{Backlog, listen};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};

use super::lobby::Lobby;
use super::pass::Visit;
use super::{AbortHandle, Socket};

const PLACES: usize = 256;

/// Bounds the number, the bytes and the time of connections whose [`PreAuthLimits`](super::PreAuthLimits) is not admitted.
#[derive(Debug)]
pub struct Listener {
    tcp: TcpListener,
    port: Arc<Port>,
}

#[derive(Debug)]
pub(super) struct Port {
    lobby: Mutex<Lobby>,
    vacancy: Notify,
}

impl Port {
    fn new(places: usize) -> Arc<Port> {
        Arc::new(Port { lobby: Mutex::new(Lobby::new(places)), vacancy: Notify::new() })
    }

    pub(super) fn lobby(&self) -> MutexGuard<'_, Lobby> {
        self.lobby.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn leave(&self, number: u64) {
        self.lobby().leave(number);
        self.vacancy.notify_one();
    }
}

impl From<TcpListener> for Listener {
    fn from(tcp: TcpListener) -> Self {
        Self::new(tcp, Port::new(PLACES))
    }
}

impl Listener {
    /// Allows more strangers, for a port whose clients come in bursts from one address, such as a load balancer's.
    #[must_use]
    pub fn busy(tcp: TcpListener) -> Self {
        Self::new(tcp, Port::new(4 * PLACES))
    }

    /// Shares its places with all such listeners of the process, for ports that tenants can multiply.
    pub(crate) fn pooled(tcp: TcpListener) -> Self {
        static PORT: LazyLock<Arc<Port>> = LazyLock::new(|| Port::new(PLACES));
        Self::new(tcp, Arc::clone(&PORT))
    }

    fn new(tcp: TcpListener, port: Arc<Port>) -> Self {
        // A crowd waits in the kernel for its turn.
        if let Err(error) = listen(&tcp, Backlog::MAXCONN) {
            tracing::warn!(%error, "failed to lengthen the backlog");
        }
        Self { tcp, port }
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
            let entered = self.port.lobby().enter(peer.ip(), &evicted, Instant::now());
            match entered {
                Ok(number) => return (Socket::new(stream, Visit::new(self.port.clone(), number, evicted)), peer),
                Err(due) => _ = timeout_at(due, self.port.vacancy.notified()).await,
            }
        }
    }
}
