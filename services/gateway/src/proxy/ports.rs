//! Listens on the ports of the routing table, and accepts connections for the worker threads.
//!
//! A port has one socket. With a socket for each worker (`SO_REUSEPORT`), the kernel would choose the worker by hash
//! and not by load, and a pod on the host's network could bind the same port and get a share of the clients.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use daemon::task;
use socket2::{Domain, TcpKeepalive, Type};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::state::{BoundPort, Purpose, Shared};
use super::worker::Workers;
use crate::frontend::{METRICS_PORT, PRESENCE_PORT};
use crate::model::{Port, Table};

/// The most unsent bytes that the kernel buffers for a client (`TCP_NOTSENT_LOWAT`). Without this limit, it would keep
/// megabytes for a client that does not read.
const UNSENT_SIZE: u32 = 128 << 10;
const LISTEN_BACKLOG: i32 = 4096;

/// Whether a port is bound for the first time. A failed retry is not logged again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BindAttempt {
    First,
    Retry,
}

/// The listening sockets, by port.
pub struct Ports {
    shared: Arc<Shared>,
    workers: Rc<Workers>,
    wanted: BTreeMap<u16, (Purpose, Arc<Port>)>,
    bound: BTreeMap<u16, (Arc<BoundPort>, AbortOnDropHandle<()>)>,
}

impl Ports {
    pub fn new(shared: Arc<Shared>, workers: Workers) -> Ports {
        Ports { shared, workers: Rc::new(workers), wanted: BTreeMap::new(), bound: BTreeMap::new() }
    }

    /// Binds and updates the ports of a table, and drains all others. The leader connects to the presence port to learn
    /// that this node can take traffic.
    pub async fn reconcile(&mut self, table: Option<&Table>, is_presence_port_open: bool) {
        self.wanted.clear();
        if let Some(table) = table {
            self.shared.metrics.retain(&table.sources);
            for (number, port) in &table.ports {
                self.wanted.insert(*number, (Purpose::Traffic, Arc::clone(port)));
            }
            self.wanted.entry(METRICS_PORT).or_insert((Purpose::Metrics, Arc::default()));
            if is_presence_port_open {
                self.wanted.entry(PRESENCE_PORT).or_insert((Purpose::Presence, Arc::default()));
            }
        }
        for (number, (bound, task)) in std::mem::take(&mut self.bound) {
            // A node port can be reassigned to another Gateway, which must not inherit the open connections. So keep
            // the socket only if it still serves the same Service and port.
            let identity = |port: &Port| (port.frontend.clone(), port.number, port.is_tls);
            match self.wanted.get(&number) {
                Some((_, port)) if identity(port) == identity(&bound.port()) => {
                    bound.replace(Arc::clone(port));
                    self.bound.insert(number, (bound, task));
                }
                _ => {
                    bound.drain();
                    self.workers.wake_connections();
                    task.abort();
                    // Wait until the socket is closed, so that the port can be bound again below.
                    let _ = task.await;
                }
            }
        }
        self.bind_missing(BindAttempt::First);
    }

    /// Binds the wanted ports that have no socket yet.
    pub fn bind_missing(&mut self, attempt: BindAttempt) {
        for (number, (purpose, port)) in &self.wanted {
            if self.bound.contains_key(number) {
                continue;
            }
            let ip = self.shared.settings.address;
            // Metrics are served only on loopback, unless a specific address is configured.
            let ip = if *purpose == Purpose::Metrics && ip.is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { ip };
            match listen(SocketAddr::new(ip, *number)) {
                Ok(listener) => {
                    info!(port = number, ?purpose, service = port.frontend, "listening");
                    let bound = Arc::new(BoundPort::new(*purpose, Arc::clone(port)));
                    let accepting = accept(listener, Arc::clone(&bound), Rc::clone(&self.workers));
                    let task = tokio::task::spawn_local(task::local::lasting("listener", accepting));
                    self.bound.insert(*number, (bound, AbortOnDropHandle::new(task)));
                }
                Err(_) if attempt == BindAttempt::Retry => {}
                Err(error) => warn!(port = number, service = port.frontend, %error, "cannot listen; retrying"),
            }
        }
    }
}

/// Opens a port. The unspecified IPv6 address (`::`) listens on both IPv4 and IPv6, or only on IPv4 if the kernel has
/// no IPv6.
fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match socket2::Socket::new(Domain::for_address(address), Type::STREAM, None) {
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    // Accepted connections inherit the next three options.
    socket.set_tcp_notsent_lowat(UNSENT_SIZE)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(Duration::from_secs(120)))?;
    socket.bind(&address.into())?;
    socket.listen(LISTEN_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

async fn accept(listener: TcpListener, bound: Arc<BoundPort>, workers: Rc<Workers>) {
    loop {
        match listener.accept().await.and_then(|(stream, peer)| Ok((stream.into_std()?, peer))) {
            Ok((stream, peer)) => workers.dispatch(stream, peer.ip().to_canonical(), &bound).await,
            Err(error) => {
                // The process has probably run out of file descriptors. Wait for connections to close instead of
                // spinning.
                warn!(%error, "accept failed");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
