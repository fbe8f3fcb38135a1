//! Finds the network interface ("link") on which to serve, and opens sockets that are bound to it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;
use nix::sys::socket::SockaddrStorage;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

const LISTEN_BACKLOG: i32 = 128;

#[derive(Debug, PartialEq)]
pub struct Link {
    pub name: String,
    /// The interface index. Sockets are bound to the index, so they must be reopened if the interface is replaced by
    /// another of the same name. This field makes the two `Link`s compare as different.
    index: u32,
    pub address: Ipv4Addr,
}

/// An IP address that is assigned to an interface.
struct InterfaceAddress {
    interface: String,
    address: IpAddr,
    netmask: IpAddr,
}

impl Link {
    /// Looks up the interface `name`, or by default the one that has a node IP.
    pub async fn find(name: Option<&str>, node_ips: &[IpAddr]) -> io::Result<Link> {
        let (name, node_ips) = (name.map(str::to_owned), node_ips.to_vec());
        daemon::task::blocking(move || Link::find_blocking(name.as_deref(), &node_ips)).await
    }

    #[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
    fn find_blocking(name: Option<&str>, node_ips: &[IpAddr]) -> io::Result<Link> {
        let mut all = Vec::new();
        for entry in getifaddrs()? {
            if let Some(address) = entry.address.as_ref().and_then(ip)
                && let Some(netmask) = entry.netmask.as_ref().and_then(ip)
            {
                all.push(InterfaceAddress { interface: entry.interface_name, address, netmask });
            }
        }
        let (name, address) = choose(&all, name, node_ips).ok_or_else(|| {
            let link = name.unwrap_or("the link of the node IP");
            io::Error::other(format!("{link} is missing or has no IPv4 address: see cluster.machines.netboot.link"))
        })?;
        Ok(Link { index: if_nametoindex(name.as_str())?, name, address })
    }

    pub fn udp(&self, address: Ipv4Addr, port: u16) -> io::Result<UdpSocket> {
        let socket = self.bind(Type::DGRAM, (address, port).into())?;
        socket.set_broadcast(address.is_broadcast())?;
        UdpSocket::from_std(socket.into())
    }

    pub fn tcp(&self, port: u16) -> io::Result<TcpListener> {
        let socket = self.bind(Type::STREAM, (self.address, port).into())?;
        socket.listen(LISTEN_BACKLOG)?;
        TcpListener::from_std(socket.into())
    }

    fn bind(&self, kind: Type, address: SocketAddr) -> io::Result<Socket> {
        let socket = Socket::new(Domain::IPV4, kind.nonblocking(), None)?;
        // With UDP, `SO_REUSEADDR` would silently share the port with another server.
        socket.set_reuse_address(kind == Type::STREAM)?;
        let bound = socket.bind_device(Some(self.name.as_bytes())).and_then(|()| socket.bind(&address.into()));
        bound.map_err(|error| io::Error::other(format!("port {} on {}: {error}", address.port(), self.name)))?;
        Ok(socket)
    }
}

fn ip(address: &SockaddrStorage) -> Option<IpAddr> {
    if let Some(v4) = address.as_sockaddr_in() {
        return Some(v4.ip().into());
    }
    address.as_sockaddr_in6().map(|v6| v6.ip().into())
}

/// Picks the interface and the IPv4 address to serve on. Among the interface's addresses, a node IP is preferred. The
/// second choice is an address that is not a /32, because a /32 may be the control plane's virtual IP, which can move
/// to another machine.
fn choose(all: &[InterfaceAddress], name: Option<&str>, node_ips: &[IpAddr]) -> Option<(String, Ipv4Addr)> {
    let name = match name {
        Some(name) => name,
        None => &all.iter().find(|entry| node_ips.contains(&entry.address))?.interface,
    };
    let candidates = all.iter().filter(|entry| entry.interface == name && entry.address.is_ipv4());
    // The lowest rank wins.
    let best = candidates.min_by_key(|entry| {
        let is_node_ip = node_ips.contains(&entry.address);
        let is_slash_32 = entry.netmask == Ipv4Addr::from_bits(u32::MAX);
        match (is_node_ip, is_slash_32) {
            (true, false) => 0,
            (true, true) => 1,
            (false, false) => 2,
            (false, true) => 3,
        }
    })?;
    let IpAddr::V4(address) = best.address else { return None };
    Some((name.to_owned(), address))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_node_ip_is_preferred_and_a_virtual_ip_is_avoided() {
        // Columns: interface, address and netmask. The first address is a /32, like a virtual IP.
        let all = [
            ("a", "10.0.0.9", "255.255.255.255"),
            ("a", "10.0.0.1", "255.0.0.0"),
            ("a", "10.0.0.2", "255.0.0.0"),
            ("a", "fd00::1", "ffff::"),
            ("b", "fd01::1", "ffff::"),
        ];
        let all = all.map(|(link, address, mask)| super::InterfaceAddress {
            interface: link.to_owned(),
            address: address.parse().unwrap(),
            netmask: mask.parse().unwrap(),
        });
        // Columns: the configured interface, the node IP, and the last byte of the chosen address.
        for (link, node_ip, expected) in [
            (None, "10.0.0.2", Some(2)),
            (None, "fd00::1", Some(1)),
            (None, "fd01::1", None),
            (Some("a"), "fd01::1", Some(1)),
            (Some("c"), "10.0.0.1", None),
        ] {
            let found = super::choose(&all, link, &[node_ip.parse().unwrap()]);
            assert_eq!(found.map(|(_, address)| address.octets()[3]), expected, "{link:?} {node_ip}");
        }
    }
}
