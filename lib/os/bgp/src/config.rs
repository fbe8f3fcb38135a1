//! The configuration of a BGP speaker. This crate does not validate it: the caller must keep to the documented ranges.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

#[derive(Clone, PartialEq, Eq)]
pub struct Config {
    pub asn: u32,
    /// Must be unique within the autonomous system (AS), and must not be 0.0.0.0.
    pub router_id: Ipv4Addr,
    /// If several peers have the same `remote`, only the first is used.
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
    /// The peer's AS number. For iBGP it equals the speaker's.
    pub asn: u32,
    /// The key for TCP MD5 signatures (RFC 2385), of 1 to 80 bytes.
    pub password: Option<String>,
    /// How long a side may stay silent before the session ends: 3 to 65,535 s. Zero disables keepalives and the timer.
    pub hold_time: Duration,
    /// If set, the speaker offers graceful restart, and asks the peer to keep our routes for this long after the
    /// connection closes. The maximum is 4,095 s.
    pub restart_time: Option<Duration>,
    pub bfd: Option<Bfd>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remote {
    /// The peer's address, which must not be link-local. Without BFD, the peer may be several hops away.
    Address(IpAddr),
    /// An unnumbered peer: the router that sends router advertisements on the point-to-point interface of this name.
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

/// The settings of single-hop BFD (RFC 5881). The peer declares us dead after `multiplier` intervals without a packet.
/// If the peer is configured with a longer interval, that interval applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Bfd {
    /// The interval for both sending and receiving, from 10 ms to 60 s.
    pub interval: Duration,
    /// Must not be zero.
    pub multiplier: u8,
}

/// How to end sessions. In both cases BFD sends `AdminDown`, so that the peer does not mistake the end for a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Closes the connections without a notification, which starts a graceful restart. Peers keep the routes for the
    /// `restart_time`, even if the machine dies meanwhile.
    Restart,
    /// Withdraws the routes and sends a Cease notification.
    Shutdown,
}
