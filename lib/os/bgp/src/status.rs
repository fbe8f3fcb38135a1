//! The status that the BGP speaker reports for each of its sessions.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

use crate::config::{Peer, Remote};

pub type Shared = Arc<Mutex<Status>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    pub remote: Remote,
    /// The peer's address. It is `None` for an unnumbered peer (configured only by its link) that has not been found
    /// yet.
    pub address: Option<IpAddr>,
    /// The peer's AS number.
    pub asn: u32,
    pub state: State,
    /// When the session was configured, or last entered or left `Established`.
    pub since: SystemTime,
    /// The number of routes sent. BGP does not tell whether the peer accepted them.
    pub advertised: usize,
    /// The reason why some routes are not sent to this peer, if that is the case.
    pub withheld: Option<String>,
    /// Whether both sides have offered graceful restart.
    pub graceful_restart: bool,
    pub bfd: Option<BfdState>,
    /// The most recent error with its time. It is kept after the session has recovered.
    pub last_error: Option<(SystemTime, String)>,
}

impl Status {
    pub(crate) fn new(peer: &Peer) -> Self {
        Status {
            remote: peer.remote.clone(),
            address: if let Remote::Address(address) = peer.remote { Some(address) } else { None },
            asn: peer.asn,
            state: State::Idle,
            since: SystemTime::now(),
            advertised: 0,
            withheld: None,
            graceful_restart: false,
            bfd: peer.bfd.map(|_| BfdState::Down),
            last_error: None,
        }
    }

    pub(crate) fn enter(&mut self, state: State) {
        let is_up = state == State::Established;
        if is_up != (self.state == State::Established) {
            tracing::info!("BGP peer {}: {state:?}", self.remote);
            self.since = SystemTime::now();
        }
        if !is_up {
            self.advertised = 0;
            self.withheld = None;
            self.graceful_restart = false;
        }
        self.state = state;
    }

    /// Records an error. An error that merely repeats on every attempt to connect is logged only once.
    pub(crate) fn fail(&mut self, error: String) {
        if self.state == State::Established || self.last_error.as_ref().is_none_or(|(_, last)| *last != error) {
            tracing::warn!("BGP peer {}: {error}", self.remote);
        }
        self.last_error = Some((SystemTime::now(), error));
    }
}

/// The state of a BGP session. The variants are named as in RFC 4271, so their `Debug` output can be shown to users.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Idle,
    Connect,
    OpenSent,
    OpenConfirm,
    Established,
}

/// The state of a Bidirectional Forwarding Detection session. The names and numbers are those of RFC 5880.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BfdState {
    AdminDown = 0,
    Down = 1,
    Init = 2,
    Up = 3,
}
