//! The facts that differ between IPv4 and IPv6. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use netlink::nftables;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub fn of(address: IpAddr) -> Family {
        if address.is_ipv4() { Family::Ipv4 } else { Family::Ipv6 }
    }

    /// Lists the families of these networks, each once, in their order.
    pub fn all_of(networks: &[IpNet]) -> impl Iterator<Item = Family> {
        let mut all = networks.iter().map(|network| Family::of(network.addr()));
        let primary = all.next();
        primary.into_iter().chain(all.find(|family| Some(*family) != primary))
    }

    /// Returns the default gateway of every pod. It is link-local, so all pods can share it.
    pub fn gateway(self) -> IpAddr {
        match self {
            Family::Ipv4 => Ipv4Addr::new(169, 254, 1, 1).into(),
            Family::Ipv6 => Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1).into(),
        }
    }

    /// Returns the destination of a default route.
    pub fn default_route(self) -> IpNet {
        match self {
            Family::Ipv4 => Ipv4Net::default().into(),
            Family::Ipv6 => Ipv6Net::default().into(),
        }
    }

    /// Returns the name of the family and of its header in nftables.
    pub fn keyword(self) -> &'static str {
        match self {
            Family::Ipv4 => "ip",
            Family::Ipv6 => "ip6",
        }
    }

    pub fn nftables(self) -> nftables::Family {
        match self {
            Family::Ipv4 => nftables::Family::Ip,
            Family::Ipv6 => nftables::Family::Ip6,
        }
    }

    /// Returns the type of an address in nftables.
    pub fn address_type(self) -> &'static str {
        match self {
            Family::Ipv4 => "ipv4_addr",
            Family::Ipv6 => "ipv6_addr",
        }
    }

    /// Reverses [`number`] for an address of this family.
    pub fn address(self, number: u128) -> IpAddr {
        match self {
            Family::Ipv4 => Ipv4Addr::from(u32::try_from(number).unwrap_or(u32::MAX)).into(),
            Family::Ipv6 => Ipv6Addr::from(number).into(),
        }
    }

    /// Finds the first address of this family.
    pub fn pick(self, addresses: &[IpAddr]) -> Option<IpAddr> {
        addresses.iter().copied().find(|address| Family::of(*address) == self)
    }

    /// Finds the first network of this family.
    pub fn network(self, networks: &[IpNet]) -> Option<IpNet> {
        networks.iter().copied().find(|network| Family::of(network.addr()) == self)
    }
}

/// Converts an address to a number, for arithmetic in either family.
pub fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u32::from(address).into(),
        IpAddr::V6(address) => address.into(),
    }
}
