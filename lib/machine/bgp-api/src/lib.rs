//! The interface of `bgp-speaker`: the [`Settings`] that `machined` writes from `machine.network.bgp`, and the
//! [`Status`] that the speaker reports to `machined` and `cortenctl`.
//!
//! This crate only defines the formats, and must never do I/O.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Holds the [`Settings`] as JSON. The speaker reloads the file when it changes. If the file is gone when the speaker
/// is stopped, BGP has been disabled, and the speaker withdraws its routes.
pub const SETTINGS_FILE: &str = "/etc/kubernetes/bgp-speaker.json";
/// The speaker's Unix socket. A client sends one byte (1 to include the routes, else 0) and reads a [`Status`] as JSON.
pub const STATUS_SOCKET: &str = "/run/corten/bgp-speaker.sock";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub asn: u32,
    pub peers: Vec<Peer>,
    /// True if the speaker also announces this node's pod CIDRs.
    pub pod_ranges: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    pub remote: Remote,
    pub asn: u32,
    pub password: Option<String>,
    pub hold_time: Duration,
    pub bfd: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remote {
    Address(IpAddr),
    /// An unnumbered peer, identified by the name of the network interface that leads to it.
    Link(String),
}

/// Parses a BGP community into its two 16-bit numbers (RFC 1997), or a large community into its three 32-bit numbers
/// (RFC 8092).
#[must_use]
pub fn community(text: &str) -> Option<Vec<u32>> {
    // These are the well-known communities of RFC 1997.
    let text = match text {
        "no-export" => "65535:65281",
        "no-advertise" => "65535:65282",
        numbers => numbers,
    };
    let numbers: Vec<u32> = text.split(':').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    matches!(numbers[..], [0..=0xffff, 0..=0xffff] | [_, _, _]).then_some(numbers)
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub sessions: Vec<Session>,
    pub routes: Vec<Route>,
    /// Describes what the speaker is waiting for before it announces all routes.
    pub waiting_for: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Session {
    /// The peer's address, or the interface name for an unnumbered peer.
    pub peer: String,
    pub asn: u32,
    /// The BGP session state, as named in RFC 4271.
    pub state: String,
    /// When the session last came up or went down, in the format of RFC 3339.
    pub since: String,
    /// The BFD session state, as named in RFC 5880; `None` without BFD.
    pub bfd: Option<String>,
    pub graceful_restart: bool,
    /// The number of routes sent.
    pub advertised: usize,
    /// Why this peer does not get all routes.
    pub withheld: Option<String>,
    /// The most recent error, followed by its time. It is kept after the session has recovered.
    pub last_error: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    pub prefix: String,
    /// A Service as `NAMESPACE/NAME`, or `pods`.
    pub source: String,
    pub communities: Vec<String>,
    /// Why this machine does not announce the route.
    pub withheld: Option<String>,
}
