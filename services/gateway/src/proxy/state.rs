//! The state that connections share, and the limits on it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use rustls::ServerConfig;
use rustls::server::ResolvesServerCertUsingSni;
use tokio_util::task::TaskTracker;

use super::backend::{Connection, Pool};
use super::metrics::Metrics;
use super::watchdog::{Watchdog, Watchdogs};
use crate::model::Port;

#[derive(Clone, Copy)]
pub struct Settings {
    /// The address to listen on.
    pub address: IpAddr,
    /// The unit of the watchdogs and of the pool's ages.
    pub tick: Duration,
    pub connections: usize,
    /// The connections of one IPv4 address or IPv6 /64.
    pub connections_per_client: usize,
}

impl Settings {
    pub fn new(address: IpAddr) -> Settings {
        Settings { address, tick: Duration::from_secs(1), connections: 16384, connections_per_client: 1024 }
    }
}

/// A count of things in use, each of which holds a clone.
#[derive(Clone, Default)]
pub struct Slots(Rc<()>);

impl Slots {
    pub fn used(&self) -> usize {
        Rc::strong_count(&self.0) - 1
    }

    pub fn take(&self, limit: usize) -> Option<Slots> {
        (self.used() < limit).then(|| self.clone())
    }
}

pub struct Shared {
    pub settings: Settings,
    /// The tasks of the clients' connections.
    pub connections: TaskTracker,
    clients: RefCell<BTreeMap<IpAddr, Slots>>,
    /// HTTP/2 requests in flight.
    pub streams: Slots,
    pub mirrors: Slots,
    pub watchdogs: Watchdogs,
    pub pool: Rc<Pool>,
    pub metrics: Metrics,
    /// Copied for each handshake; the copies share the sessions.
    pub tls: ServerConfig,
}

impl Shared {
    pub fn new(settings: Settings) -> Shared {
        daemon::tls::install_provider();
        let no_certificates = Arc::new(ResolvesServerCertUsingSni::new());
        Shared {
            settings,
            connections: TaskTracker::new(),
            clients: RefCell::default(),
            streams: Slots::default(),
            mirrors: Slots::default(),
            watchdogs: Watchdogs::default(),
            pool: Rc::default(),
            metrics: Metrics::default(),
            tls: ServerConfig::builder().with_no_client_auth().with_cert_resolver(no_certificates),
        }
    }

    /// Counts a new connection, unless there are too many.
    pub fn admit(&self, client: IpAddr) -> Option<Slots> {
        if self.connections.len() >= self.settings.connections {
            return None;
        }
        let network = match client {
            IpAddr::V4(_) => client,
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        };
        self.clients.borrow_mut().entry(network).or_default().take(self.settings.connections_per_client)
    }

    pub fn tick(&self) {
        self.watchdogs.tick();
        self.pool.tick();
        self.clients.borrow_mut().retain(|_, slots| slots.used() > 0);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    Traffic,
    Presence,
    Metrics,
}

/// A port of the node, as its connections see it.
pub struct Door {
    pub purpose: Purpose,
    pub port: RefCell<Arc<Port>>,
    /// Asks the connections to end after their current requests.
    pub is_closed: Cell<bool>,
}

impl Door {
    pub fn new(purpose: Purpose, port: Arc<Port>) -> Door {
        Door { purpose, port: RefCell::new(port), is_closed: Cell::new(false) }
    }

    pub fn port(&self) -> Arc<Port> {
        Arc::clone(&self.port.borrow())
    }
}

/// The connection of a client.
pub struct Client {
    pub shared: Rc<Shared>,
    pub door: Rc<Door>,
    pub watchdog: Rc<Watchdog>,
    /// Its address and the port that it dialled, as headers.
    pub forwarded: (HeaderValue, HeaderValue),
    /// The name from its TLS handshake.
    pub server_name: Option<String>,
    /// The backend that has agreed to a WebSocket.
    pub upgraded: Cell<Option<Connection>>,
}
