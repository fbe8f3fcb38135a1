//! Opens connections to backend endpoints, and pools idle ones for reuse. Each worker thread has its own [`Pool`].

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use h2::client::SendRequest;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

use super::stream::{MaybeTlsStream, Peer};
use crate::proxy::body::ProxyError;
use crate::proxy::state::Slots;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Detects a dead node, which sends no TCP reset.
const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(5)).with_retries(3);
/// `TCP_USER_TIMEOUT`: how long sent data may stay unacknowledged. Keepalive probes are not sent during that time.
const USER_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of ticks for which an idle connection is kept. A tick is a call of [`Pool::tick`], normally one a second.
const IDLE_TICKS: u32 = 30;
/// The maximum number of idle HTTP/1.1 connections that one thread keeps for one endpoint.
const MAX_IDLE_PER_ENDPOINT: usize = 256;
/// The maximum number of idle HTTP/1.1 connections for all threads and endpoints together.
const MAX_IDLE: usize = 4096;
/// The maximum number of requests that share one HTTP/2 connection.
pub const STREAMS: u32 = 100;
/// The capacity to which an idle connection's output buffer is reduced.
const IDLE_BUFFER_BYTES: usize = 8 << 10;

/// A backend connection with its buffers. It is boxed because it is moved often.
pub struct Connection {
    pub(super) inner: Box<Buffered>,
}

pub struct Buffered {
    pub(super) stream: MaybeTlsStream,
    peer: Peer,
    pub(super) input: BytesMut,
    pub(super) output: Vec<u8>,
    /// The number of ticks that the connection has spent in the pool since its last use.
    idle: u32,
    /// True while [`USER_TIMEOUT`] is disabled, so that the backend may stop reading for any length of time.
    may_pause: bool,
    /// The idle timeout after a protocol upgrade.
    idle_timeout: Option<Duration>,
}

impl Connection {
    pub async fn open(peer: &Peer, timeout: Option<Duration>) -> Result<Connection, ProxyError> {
        let opening = tokio::time::timeout(timeout.unwrap_or(CONNECT_TIMEOUT), Connection::connect(peer.clone()));
        opening.await.unwrap_or(Err(ProxyError::ConnectTimeout))
    }

    async fn connect(peer: Peer) -> Result<Connection, ProxyError> {
        let stream = TcpStream::connect(peer.address).await.map_err(|_| ProxyError::Unreachable)?;
        let _ = stream.set_nodelay(true);
        let _ = SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE);
        let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(USER_TIMEOUT));
        let stream = MaybeTlsStream::new(stream, &peer).await.ok_or(ProxyError::Handshake)?;
        let inner = Box::new(Buffered {
            stream,
            peer,
            input: BytesMut::new(),
            output: Vec::new(),
            idle: 0,
            may_pause: false,
            idle_timeout: None,
        });
        Ok(Connection { inner })
    }

    /// Prepares for an upgrade to another protocol, such as WebSocket, which may have an idle timeout of its own.
    pub(super) fn upgrade(&mut self, idle_timeout: Option<Duration>) {
        let may_pause = true;
        self.allow_pauses(may_pause);
        self.inner.idle_timeout = idle_timeout;
    }

    pub fn idle_timeout(&self) -> Option<Duration> {
        self.inner.idle_timeout
    }

    /// Disables [`USER_TIMEOUT`] if `may_pause` is true, and enables it if not. The timeout is meant for dead backends,
    /// but the kernel also applies it to a healthy backend that merely stops reading.
    pub fn allow_pauses(&mut self, may_pause: bool) {
        if self.inner.may_pause != may_pause {
            self.inner.may_pause = may_pause;
            let user_timeout = if may_pause { None } else { Some(USER_TIMEOUT) };
            let _ = SockRef::from(self.inner.stream.tcp()).set_tcp_user_timeout(user_timeout);
        }
    }

    /// Returns the socket, and the bytes that were read from it but not used.
    pub fn into_parts(self) -> (MaybeTlsStream, BytesMut) {
        (self.inner.stream, self.inner.input)
    }
}

/// An HTTP/2 connection. Each request on it holds a reference.
pub struct Multiplexed {
    pub sender: SendRequest<Bytes>,
    pub is_usable: Cell<bool>,
    /// The number of ticks since it last had a request.
    pub idle: Cell<u32>,
}

/// The connections of one thread.
pub struct Pool {
    /// Counts the requests, on all threads, whose bodies are buffered in memory before they are forwarded.
    pub(super) buffered: Arc<Slots>,
    max_idle: usize,
    http1: RefCell<BTreeMap<Peer, Vec<Connection>>>,
    /// The number of connections in `http1`.
    idle_count: Cell<usize>,
    http2: RefCell<BTreeMap<Peer, Vec<Rc<Multiplexed>>>>,
}

impl Pool {
    /// Creates the pool of one thread, which gets an equal share of [`MAX_IDLE`].
    pub fn new(threads: usize, buffered: Arc<Slots>) -> Pool {
        Pool {
            buffered,
            max_idle: MAX_IDLE / threads,
            http1: RefCell::default(),
            idle_count: Cell::new(0),
            http2: RefCell::default(),
        }
    }

    /// Takes the HTTP/1.1 connection that was used last, so that the others can expire. Drops any connection that the
    /// backend has closed or has sent unexpected data on.
    pub(super) fn take(&self, peer: &Peer) -> Option<Connection> {
        let mut all = self.http1.borrow_mut();
        let of_peer = all.get_mut(peer)?;
        while let Some(connection) = of_peer.pop() {
            self.idle_count.update(|count| count - 1);
            if connection.inner.stream.is_idle() {
                return Some(connection);
            }
        }
        None
    }

    pub(super) fn keep(&self, mut connection: Connection) {
        let mut all = self.http1.borrow_mut();
        let of_peer = all.entry(connection.inner.peer.clone()).or_default();
        if of_peer.len() < MAX_IDLE_PER_ENDPOINT && self.idle_count.get() < self.max_idle {
            connection.inner.idle = 0;
            connection.inner.output.shrink_to(IDLE_BUFFER_BYTES);
            of_peer.push(connection);
            self.idle_count.update(|count| count + 1);
        }
    }

    /// Finds an HTTP/2 connection that can take another request.
    pub(super) fn share(&self, peer: &Peer) -> Option<Rc<Multiplexed>> {
        let has_capacity = |shared: &&Rc<Multiplexed>| {
            let limit = shared.sender.current_max_send_streams().min(STREAMS as usize);
            // The pool holds one reference, and each request in flight holds another. The reference count is therefore
            // the number of requests including the new request.
            shared.is_usable.get() && Rc::strong_count(shared) <= limit
        };
        let connections = self.http2.borrow();
        let shared = connections.get(peer)?.iter().find(has_capacity)?;
        shared.idle.set(0);
        Some(Rc::clone(shared))
    }

    pub(super) fn add(&self, peer: Peer, shared: Rc<Multiplexed>) {
        self.http2.borrow_mut().entry(peer).or_default().push(shared);
    }

    /// Ages the idle connections, and drops those that have expired or that the backend has closed.
    pub fn tick(&self) {
        let mut http1 = self.http1.borrow_mut();
        http1.retain(|_, of_peer| {
            for connection in of_peer.iter_mut() {
                connection.inner.idle += 1;
            }
            of_peer.retain(|connection| connection.inner.idle <= IDLE_TICKS && connection.inner.stream.is_idle());
            !of_peer.is_empty()
        });
        self.idle_count.set(http1.values().map(Vec::len).sum());
        self.http2.borrow_mut().retain(|_, of_peer| {
            for shared in of_peer.iter() {
                let is_in_use = Rc::strong_count(shared) > 1;
                shared.idle.set(if is_in_use { 0 } else { shared.idle.get() + 1 });
            }
            of_peer.retain(|shared| shared.is_usable.get() && shared.idle.get() <= IDLE_TICKS);
            !of_peer.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;
    use crate::tests::rig::soon;

    /// Returns a connection and the backend's end of it.
    async fn connect() -> (Connection, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = Connection::open(&listener.local_addr().unwrap().into(), None).await.unwrap();
        (connection, listener.accept().await.unwrap().0)
    }

    #[tokio::test(flavor = "local")]
    async fn a_dead_backend_is_noticed_within_half_a_minute() {
        let (mut connection, _backend) = connect().await;
        let socket = SockRef::from(connection.inner.stream.tcp()).try_clone().unwrap();
        assert!(socket.keepalive().unwrap());
        let probing = socket.tcp_keepalive_interval().unwrap() * socket.tcp_keepalive_retries().unwrap();
        assert!(socket.tcp_keepalive_time().unwrap() + probing <= Duration::from_secs(30));
        for (may_pause, expected) in [(false, Some(USER_TIMEOUT)), (true, None), (false, Some(USER_TIMEOUT))] {
            connection.allow_pauses(may_pause);
            assert_eq!(socket.tcp_user_timeout().unwrap(), expected);
        }
    }

    #[tokio::test(flavor = "local")]
    async fn a_connection_is_kept_for_a_while_after_each_use() {
        let (mut connection, _backend) = connect().await;
        let pool = Pool::new(1, Arc::default());
        let peer = connection.inner.peer.clone();
        for _ in 0..2 {
            pool.keep(connection);
            for _ in 0..IDLE_TICKS {
                pool.tick();
            }
            connection = pool.take(&peer).unwrap();
        }
        pool.keep(connection);
        for _ in 0..=IDLE_TICKS {
            pool.tick();
        }
        assert!(pool.take(&peer).is_none() && pool.idle_count.get() == 0);
    }

    #[tokio::test(flavor = "local")]
    async fn a_connection_that_the_backend_has_closed_is_not_reused() {
        let (mut connection, backend) = connect().await;
        let pool = Pool::new(1, Arc::default());
        let peer = connection.inner.peer.clone();
        drop(backend);
        // Wait until the backend's close has arrived.
        soon(connection.inner.stream.read_u8()).await.unwrap_err();
        pool.keep(connection);
        assert!(pool.take(&peer).is_none() && pool.idle_count.get() == 0);
    }
}
