//! Tests of the speaker against real routers, and the helpers that all tests of this crate share.

mod failures;
pub mod lab;
mod life_cycle;
mod routers;

use std::net::IpAddr;
use std::time::Duration;

use crate::{Community, Peer, Remote, Route};

pub fn hex(text: &str) -> Vec<u8> {
    hex::decode(text.replace(' ', "")).unwrap()
}

/// Prepends the BGP marker and length to each message. `messages` is a comma-separated list, in which each message is
/// written in hex and starts with its type byte.
pub fn framed(messages: &str) -> Vec<u8> {
    // The length includes the 16-byte marker and the 2-byte length field itself.
    let frame = |body: Vec<u8>| [&[0xff; 16][..], &(body.len() as u16 + 18).to_be_bytes(), &body].concat();
    messages.split_terminator(',').map(hex).flat_map(frame).collect()
}

pub fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub fn routes(prefixes: &str, communities: &[Community]) -> Vec<Route> {
    let route = |prefix: &str| Route { prefix: prefix.parse().unwrap(), communities: communities.into() };
    prefixes.split_whitespace().map(route).collect()
}

/// Returns a peer whose hold time and restart time are longer than any test waits. `remote` is an IP address, or
/// else the name of a network interface.
pub fn peer(remote: &str) -> Peer {
    Peer {
        remote: remote.parse().map_or_else(|_| Remote::Link(remote.to_owned()), Remote::Address),
        asn: 65000,
        password: None,
        hold_time: Duration::from_secs(180),
        restart_time: Some(Duration::from_secs(300)),
        bfd: None,
    }
}
