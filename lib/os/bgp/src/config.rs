//! What a speaker is told. Its caller checks the ranges.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    pub asn: u32,
    /// Not 0.0.0.0, and unique within the AS.
    pub router_id: Ipv4Addr,
    /// Of several with the same `remote`, the first counts.
    pub peers: Vec<Peer>,
}

/// The part of a [`Config`] that concerns one session.
#[derive(Clone, PartialEq, Eq)]
pub struct Peering {
    pub asn: u32,
    pub router_id: Ipv4Addr,
    pub peer: Peer,
}

#[derive(Clone, PartialEq, Eq)]
pub struct Peer {
    pub remote: Remote,
    /// The speaker's own for iBGP.
    pub asn: u32,
    /// For TCP MD5 (RFC 2385): 1 to 80 bytes.
    pub password: Option<String>,
    /// 3 to 65,535 s, or zero for no keepalives.
    pub hold_time: Duration,
    /// Offers graceful restart: the peer keeps the routes this long after the connection closes. At most 4,095 s.
    pub restart_time: Option<Duration>,
    pub bfd: Option<Bfd>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remote {
    /// Not a link-local one. Without BFD it may be several hops away.
    Address(IpAddr),
    /// An unnumbered peer: the router that advertises itself on the point-to-point link of this name.
    Link(String),
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Remote::Address(address) => address.fmt(f),
            Remote::Link(name) => name.fmt(f),
        }
    }
}

/// Single-hop BFD (RFC 5881). The peer gives up after `multiplier` intervals: ours, or its own if that is longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bfd {
    /// For sending and receiving: 10 ms to 60 s.
    pub interval: Duration,
    /// Not zero.
    pub multiplier: u8,
}

/// How sessions end. Either way BFD says `AdminDown`, so that the peer does not take the silence for a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Just closes. Peers keep the routes for the `restart_time`, even if the machine dies meanwhile.
    Restart,
    /// Withdraws the routes and sends Cease.
    Shutdown,
}
