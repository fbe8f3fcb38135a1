//! The subnets and the MTU of the underlay network. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use netlink::{AddressEntry, Link, RouteEntry};

/// The kernel's tables at one moment.
#[derive(Debug, Default)]
pub struct KernelState {
    pub links: Vec<Link>,
    pub addresses: Vec<AddressEntry>,
    pub routes: Vec<RouteEntry>,
}

impl KernelState {
    pub fn named(&self, name: &str) -> Option<&Link> {
        self.links.iter().find(|link| link.name == name)
    }

    fn link(&self, index: u32) -> Option<&Link> {
        self.links.iter().find(|link| link.index == index)
    }

    /// Finds the widest network around an address that needs no router. DHCPv6 leases single addresses and leaves
    /// that to a route.
    fn segment(&self, entry: &AddressEntry) -> IpNet {
        let direct = self.routes.iter().filter(|r| r.gateway.is_none() && r.interface == Some(entry.interface));
        let around = direct.map(|route| route.destination).filter(|net| net.prefix_len() > 0);
        let widest = around.filter(|net| net.contains(&entry.address)).min_by_key(IpNet::prefix_len);
        widest.unwrap_or(entry.address.trunc())
    }

    /// Finds the MTU of the link that has an address or, if that link leads nowhere, of the default route.
    fn mtu(&self, entry: &AddressEntry) -> Option<u32> {
        let own = self.link(entry.interface).filter(|link| !link.loopback && link.kind.as_deref() != Some("dummy"));
        let is_default = |net: IpNet| net.prefix_len() == 0 && net.contains(&entry.address);
        let default = || self.link(self.routes.iter().find(|route| is_default(route.destination))?.interface?);
        own.or_else(default).map(|link| link.mtu)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    /// One for each of the node's addresses.
    pub segments: Vec<IpNet>,
    pub mtu: u32,
}

impl Default for Underlay {
    fn default() -> Self {
        Underlay { segments: Vec::new(), mtu: 1500 }
    }
}

impl Underlay {
    /// Updates from the kernel's state. An address that is briefly missing, as between two leases, changes nothing.
    pub fn update(&mut self, node_addresses: &[IpAddr], kernel: &KernelState) {
        let entry = |address: &IpAddr| kernel.addresses.iter().find(|entry| entry.address.addr() == *address);
        let known = |address: &IpAddr| self.segments.iter().copied().find(|segment| segment.contains(address));
        let segment = |address: &IpAddr| entry(address).map(|entry| kernel.segment(entry)).or_else(|| known(address));
        self.segments = node_addresses.iter().filter_map(segment).collect();
        self.mtu = node_addresses.iter().filter_map(|address| kernel.mtu(entry(address)?)).min().unwrap_or(self.mtu);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_and_mtu_are_those_of_the_nodes_address() {
        let address = |interface, net: &str| AddressEntry {
            interface,
            address: net.parse().unwrap(),
            global: true,
            tentative: false,
        };
        let route = |net: &str, gateway: Option<IpAddr>| RouteEntry {
            destination: net.parse().unwrap(),
            gateway,
            interface: Some(2),
            source: None,
            metric: 0,
            protocol: 0,
        };
        let kernel = KernelState {
            links: vec![
                Link { index: 1, mtu: 65536, loopback: true, ..Link::default() },
                Link { index: 2, mtu: 9000, ..Link::default() },
            ],
            addresses: vec![address(1, "198.51.100.1/32"), address(2, "192.0.2.1/24"), address(2, "fd00::1/128")],
            routes: vec![
                route("0.0.0.0/0", None),
                route("192.0.0.0/8", "192.0.2.9".parse().ok()),
                route("fd00::/64", None),
            ],
        };
        for (ip, segment) in
            [("192.0.2.1", "192.0.2.0/24"), ("fd00::1", "fd00::/64"), ("198.51.100.1", "198.51.100.1/32")]
        {
            let mut underlay = Underlay::default();
            let own = [ip.parse().unwrap()];
            let expected = Underlay { segments: vec![segment.parse().unwrap()], mtu: 9000 };
            for kernel in [&kernel, &KernelState::default()] {
                underlay.update(&own, kernel);
                assert_eq!(underlay, expected, "{ip}");
            }
        }
    }
}
