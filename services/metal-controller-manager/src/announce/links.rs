//! This machine's network interfaces and the packet sockets on them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use daemon::task;
use ipnet::IpNet;
use linux::packet::{self, FrameFilter};
use netlink::frames::{self, Mac};
use parking_lot::RwLock;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tracing::{info, warn};

use super::claims::{self, Message};
use super::election::Claim;
use super::groups::MulticastGroups;

/// An Ethernet interface that can carry announcements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub index: u32,
    pub mac: Mac,
    /// The directly connected subnets.
    pub nets: Vec<IpNet>,
    /// The destinations of the default routes that use this interface, which tell their families.
    pub defaults: Vec<IpNet>,
    /// The next hops of all its routes.
    pub routers: Vec<IpAddr>,
}

/// Selects the interface with the narrowest subnet that contains `ip`, as routing does, or else one with a default
/// route, if possible of its family. A router's address has none: announcing it would cut the whole segment off.
pub fn interface_for(ip: IpAddr, interfaces: &[Interface]) -> Option<&Interface> {
    if interfaces.iter().any(|interface| interface.routers.contains(&ip)) {
        return None;
    }
    let nets = interfaces.iter().flat_map(|interface| interface.nets.iter().map(move |net| (net, interface)));
    let narrowest = nets.filter(|(net, _)| net.contains(&ip)).min_by_key(|(net, _)| Reverse(net.prefix_len()));
    let near = narrowest.map(|(_, interface)| interface);
    near.or_else(|| interfaces.iter().find(|interface| interface.defaults.iter().any(|net| net.contains(&ip))))
        .or_else(|| interfaces.iter().find(|interface| !interface.defaults.is_empty()))
}

/// Reads the machine's interfaces that are up.
pub async fn interfaces(handle: &netlink::Handle) -> Result<Vec<Interface>, netlink::Error> {
    let routes = handle.routes().await?;
    let mut interfaces = Vec::new();
    for link in handle.links().await? {
        let Ok(mac) = Mac::try_from(link.address.as_slice()) else { continue };
        if link.loopback || !link.up {
            continue;
        }
        // Skip host addresses: pod interfaces have no subnet.
        let nets = handle.addresses(link.index).await?;
        let nets: Vec<IpNet> = nets.into_iter().filter(|net| net.prefix_len() < net.max_prefix_len()).collect();
        let leaving = routes.iter().filter(|route| route.interface == Some(link.index));
        let routers = leaving.clone().filter_map(|route| route.gateway).collect();
        let defaults = leaving.map(|route| route.destination).filter(|net| net.prefix_len() == 0).collect();
        interfaces.push(Interface { index: link.index, mac, nets, defaults, routers });
    }
    Ok(interfaces)
}

/// The interface on which an address is announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Binding {
    pub index: u32,
    pub mac: Mac,
}

#[derive(Debug)]
pub enum SocketEvent {
    /// A claim from another announcer.
    Message(Message),
    /// A socket failed, usually because its interface was removed.
    Closed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Protocol {
    Arp,
    Ndp,
    Claims,
}

type Owned = Arc<RwLock<BTreeSet<IpAddr>>>;

/// The open packet sockets, by interface index and protocol.
#[derive(Debug)]
pub struct Sockets {
    open: BTreeMap<(u32, Protocol), PacketSocket>,
    events: mpsc::Sender<SocketEvent>,
}

#[derive(Debug)]
struct PacketSocket {
    mac: Mac,
    /// The addresses that this socket resolves or claims.
    owned: Owned,
    socket: Arc<UdpSocket>,
    groups: MulticastGroups,
    task: AbortHandle,
}

impl Drop for PacketSocket {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Sockets {
    pub fn new(events: mpsc::Sender<SocketEvent>) -> Self {
        Sockets { open: BTreeMap::new(), events }
    }

    /// Opens and closes sockets to receive claims on all given interfaces and to answer requests for `ours`. Returns
    /// false if a socket could not be opened.
    pub fn set(&mut self, bindings: &BTreeMap<IpAddr, Binding>, ours: &BTreeSet<IpAddr>) -> bool {
        let mut desired: BTreeMap<(u32, Protocol), (Mac, BTreeSet<IpAddr>)> = BTreeMap::new();
        for (ip, binding) in bindings {
            let answers = if ip.is_ipv4() { Protocol::Arp } else { Protocol::Ndp };
            desired.entry((binding.index, Protocol::Claims)).or_insert((binding.mac, BTreeSet::new()));
            if ours.contains(ip) {
                for protocol in [Protocol::Claims, answers] {
                    desired.entry((binding.index, protocol)).or_insert((binding.mac, BTreeSet::new())).1.insert(*ip);
                }
            }
        }
        self.open.retain(|key, entry| {
            desired.get(key).is_some_and(|(mac, _)| *mac == entry.mac) && !entry.task.is_finished()
        });
        let mut succeeded = true;
        for (key, (mac, addresses)) in desired {
            if !self.open.contains_key(&key) {
                match start(key, mac, self.events.clone()) {
                    Ok(entry) => drop(self.open.insert(key, entry)),
                    Err(error) => {
                        warn!(%error, "failed to open packet socket");
                        succeeded = false;
                    }
                }
            }
            if let Some(entry) = self.open.get_mut(&key) {
                if key.1 == Protocol::Ndp
                    && let Err(error) = entry.groups.set(key.0, &addresses)
                {
                    warn!(%error, "failed to join a solicited-node multicast group");
                    succeeded = false;
                }
                *entry.owned.write() = addresses;
            }
        }
        succeeded
    }

    /// Sends gratuitous ARP or neighbor advertisements for these addresses.
    pub async fn announce(&self, addresses: &BTreeSet<IpAddr>) {
        for entry in self.open.iter().filter(|((_, protocol), _)| *protocol != Protocol::Claims).map(|(_, entry)| entry)
        {
            let here: Vec<IpAddr> = entry.owned.read().intersection(addresses).copied().collect();
            entry.send(here.into_iter().flat_map(|ip| frames::announcement(ip, entry.mac))).await;
        }
    }

    /// Broadcasts a claim for all addresses that this machine holds.
    pub async fn claim(&self, claim: Claim) {
        for entry in self.open.iter().filter(|((_, protocol), _)| *protocol == Protocol::Claims).map(|(_, entry)| entry)
        {
            let addresses = entry.owned.read().iter().copied().collect();
            entry.send(claims::frames(&Message { from: entry.mac, claim, addresses })).await;
        }
    }
}

impl PacketSocket {
    async fn send(&self, frames: impl Iterator<Item = Vec<u8>>) {
        for frame in frames {
            if let Err(error) = self.socket.send(&frame).await {
                warn!(%error, "failed to send announcement");
            }
        }
    }
}

fn start(
    (index, protocol): (u32, Protocol),
    mac: Mac,
    events: mpsc::Sender<SocketEvent>,
) -> Result<PacketSocket, linux::Error> {
    let hears = match protocol {
        Protocol::Arp => FrameFilter::Arp,
        Protocol::Ndp => FrameFilter::NeighbourSolicitations,
        Protocol::Claims => FrameFilter::Type(claims::ETHER_TYPE),
    };
    let socket = packet::open(index, hears)?;
    // Tokio's UdpSocket works for any datagram socket as long as only send and recv are used.
    let socket = UdpSocket::from_std(std::net::UdpSocket::from(socket))
        .map_err(|e| linux::Error::new("epoll", format!("interface {index}"), e))?;
    let socket = Arc::new(socket);
    let owned = Owned::default();
    let receiver = Arc::clone(&socket);
    let known = Arc::clone(&owned);
    let task = tokio::spawn(task::finite("packet socket", async move {
        let ended = match protocol {
            Protocol::Arp | Protocol::Ndp => respond(&receiver, mac, &known).await,
            Protocol::Claims => listen(&receiver, &events).await,
        };
        if let Err(error) = ended {
            info!(interface = index, %error, "packet socket closed");
        }
        // This fails only during shutdown.
        let _ = events.send(SocketEvent::Closed).await;
    }));
    Ok(PacketSocket { mac, owned, socket, groups: MulticastGroups::default(), task: task.abort_handle() })
}

async fn respond(socket: &UdpSocket, mac: Mac, owned: &Owned) -> std::io::Result<()> {
    let mut buffer = [0; 2048];
    loop {
        let length = socket.recv(&mut buffer).await?;
        let Some(query) = frames::parse_request(&buffer[..length]) else { continue };
        if !owned.read().contains(&query.target) {
            continue;
        }
        if let Some(response) = frames::build_reply(&query, mac) {
            // The requester retries if the reply is lost.
            let _ = socket.send(&response).await;
        }
    }
}

async fn listen(socket: &UdpSocket, events: &mpsc::Sender<SocketEvent>) -> std::io::Result<()> {
    let mut buffer = [0; 2048];
    loop {
        let length = socket.recv(&mut buffer).await?;
        if let Some(message) = claims::decode(&buffer[..length]) {
            // Drop claims under overload. The next heartbeat repeats them.
            let _ = events.try_send(SocketEvent::Message(message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_announced_on_matching_subnet() {
        let nets = |text: &str| text.split_whitespace().map(|net| net.parse().unwrap()).collect();
        let router = IpAddr::from([192, 0, 2, 1]);
        let interface = |index, own, defaults| Interface {
            index,
            mac: [0; 6],
            nets: nets(own),
            defaults: nets(defaults),
            routers: vec![router],
        };
        let interfaces = [
            interface(1, "10.0.0.5/24 fd00::5/64", ""),
            interface(2, "192.0.2.5/24", "0.0.0.0/0"),
            interface(3, "fd01::5/64", "::/0"),
            interface(4, "10.0.0.209/29 192.0.2.6/24", ""),
        ];
        assert_eq!(interface_for("10.0.0.210".parse().unwrap(), &interfaces).map(|p| p.index), Some(4));
        for (ip, expected) in [("10.0.0.9", 1), ("192.0.2.9", 2), ("203.0.113.1", 2), ("fd00::9", 1), ("fd02::9", 3)] {
            assert_eq!(interface_for(ip.parse().unwrap(), &interfaces).map(|p| p.index), Some(expected), "{ip}");
        }
        assert_eq!(interface_for("203.0.113.1".parse().unwrap(), &interfaces[..1]), None);
        assert_eq!(interface_for(router, &interfaces), None);
    }
}
