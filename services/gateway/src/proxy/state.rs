//! The state that connections share, and the limits on it.

use std::cell::{Cell, RefCell, RefMut};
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
use super::ledger::{Account, Ledger};
use super::metrics::Metrics;
use super::policy;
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
    /// The HTTP/2 requests in flight, of all clients and of one.
    pub streams: (usize, usize),
    /// The bytes for all connections and their requests.
    pub memory: usize,
}

impl Settings {
    pub fn new(address: IpAddr) -> Settings {
        let tick = Duration::from_secs(1);
        // The service may use a quarter of the machine, or 512 MiB, and its tables need room too.
        let memory = (machine_memory().unwrap_or(0) / 10).max(192 << 20);
        Settings { address, tick, connections: 16384, connections_per_client: 1024, streams: (16384, 2048), memory }
    }
}

fn machine_memory() -> Option<usize> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let kibibytes: usize = text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes << 10)
}

/// Returns the address under which a client is counted.
pub fn network(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(_) => client,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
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

/// The things that one IPv4 address or IPv6 /64 has in use.
#[derive(Default)]
struct Usage {
    connections: Slots,
    streams: Slots,
}

pub struct Shared {
    pub settings: Settings,
    /// The tasks of the clients' connections.
    pub connections: TaskTracker,
    pub ledger: Rc<Ledger>,
    clients: RefCell<BTreeMap<IpAddr, Usage>>,
    /// HTTP/2 requests in flight.
    streams: Slots,
    pub mirrors: Slots,
    pub watchdogs: Watchdogs,
    pub pool: Rc<Pool>,
    pub metrics: Metrics,
    pub policies: Arc<policy::State>,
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
            ledger: Ledger::new(settings),
            clients: RefCell::default(),
            streams: Slots::default(),
            mirrors: Slots::default(),
            watchdogs: Watchdogs::default(),
            pool: Rc::default(),
            metrics: Metrics::default(),
            policies: Arc::default(),
            tls: ServerConfig::builder().with_no_client_auth().with_cert_resolver(no_certificates),
        }
    }

    /// Counts a new connection, unless its client has too many.
    pub fn admit(&self, client: IpAddr) -> Option<Slots> {
        self.usage(client).connections.take(self.settings.connections_per_client)
    }

    /// Counts a new HTTP/2 request, unless there are too many.
    pub fn admit_stream(&self, client: IpAddr) -> Option<[Slots; 2]> {
        let (all, own) = self.settings.streams;
        Some([self.streams.take(all)?, self.usage(client).streams.take(own)?])
    }

    fn usage(&self, client: IpAddr) -> RefMut<'_, Usage> {
        RefMut::map(self.clients.borrow_mut(), |clients| clients.entry(network(client)).or_default())
    }

    pub fn tick(&self) {
        self.watchdogs.tick();
        self.pool.tick();
        self.ledger.tick();
        self.clients.borrow_mut().retain(|_, usage| usage.connections.used() + usage.streams.used() > 0);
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
    pub account: Rc<Account>,
    pub address: IpAddr,
    /// Its address and the port that it dialled, as headers.
    pub forwarded: (HeaderValue, HeaderValue),
    /// The name from its TLS handshake.
    pub server_name: Option<String>,
    /// The backend that has agreed to an upgrade.
    pub upgraded: Cell<Option<Connection>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all_streams() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let shared = Shared::new(Settings { streams: (3, 2), ..Settings::new(ip("::")) });
        let clients = ["2001:db8::1", "2001:db8::2", "2001:db8::3", "192.0.2.1", "192.0.2.2"];
        let slots = clients.map(|client| shared.admit_stream(ip(client)));
        assert_eq!(slots.each_ref().map(Option::is_some), [true, true, false, true, false]);
    }
}
