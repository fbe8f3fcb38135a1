//! What `bgp-speaker` is told and what it tells: the section `machine.network.bgp`, communities, and its status.
//!
//! Owns the formats between it, `machined` and `cortenctl`. Must never do I/O. Start reading at [`Settings`].

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// [`Settings`] as JSON. The speaker follows its changes, and withdraws its routes if it is stopped without the file.
pub const SETTINGS_FILE: &str = "/etc/kubernetes/bgp-speaker.json";
/// A client sends one byte, 1 if it wants the routes and else 0, and reads a [`Status`] as JSON.
pub const STATUS_SOCKET: &str = "/run/corten/bgp-speaker.sock";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub asn: u32,
    pub peers: Vec<Peer>,
    /// Also announces the pod ranges of this node.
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
    /// An unnumbered peer, by the name of the link to it.
    Link(String),
}

/// Returns the two numbers of a community (RFC 1997), or the three of a large one (RFC 8092).
#[must_use]
pub fn community(text: &str) -> Option<Vec<u32>> {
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
    /// What the speaker needs before it announces all routes.
    pub waiting_for: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Session {
    /// Its address or link.
    pub peer: String,
    pub asn: u32,
    /// A state of RFC 4271.
    pub state: String,
    /// In the format of RFC 3339.
    pub since: String,
    /// A state of RFC 5880.
    pub bfd: Option<String>,
    pub graceful_restart: bool,
    /// The number of routes sent.
    pub advertised: usize,
    /// Why this peer does not get all routes.
    pub withheld: Option<String>,
    /// Ends with its time, since it stays after the session has recovered.
    pub last_error: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Route {
    pub prefix: String,
    /// A Service as `NAMESPACE/NAME`, or `pods`.
    pub source: String,
    pub communities: Vec<String>,
    /// Why this machine does not announce it.
    pub withheld: Option<String>,
}
