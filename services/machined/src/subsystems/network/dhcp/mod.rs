//! A DHCP client as a pure state machine, which serves both DHCPv4 (RFC 2131) and DHCPv6 (RFC 8415). The states and
//! messages are named as in DHCPv4.
//!
//! `v4.rs` and `v6.rs` encode its messages, `socket.rs` drives it, and `probe.rs` checks new addresses.

use std::net::{IpAddr, Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};

pub(super) mod clients;
mod probe;
mod socket;
#[cfg(test)]
mod tests;
mod v4;
mod v6;

/// Milliseconds on a monotonic clock.
pub(crate) type Millis = u64;

/// Upper bound for lease times in seconds, including infinite ones.
const YEAR: u32 = 365 * 24 * 3600;
/// Lower bound for the time until a renewal, in seconds. A lease is kept for at least twice this time.
const MIN_RENEWAL: u32 = 2;
/// The minimum time to wait after declining an address (RFC 2131, 3.1).
const DECLINE_DELAY: Millis = 10_000;
const NO_DELAY: Millis = 0;

/// The link and the IP version for which a client runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DhcpLink {
    pub(crate) name: String,
    /// The interface index.
    pub(crate) interface: u32,
    pub(crate) mac: [u8; 6],
    pub(crate) version: Version,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Version {
    V4,
    V6,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) address: IpNet,
    /// The server's identifier: its address in DHCPv4, its DUID in DHCPv6.
    pub(crate) server: Vec<u8>,
    /// Destination and gateway; gateway 0.0.0.0 means on-link.
    pub(crate) routes: Vec<(Ipv4Net, Ipv4Addr)>,
    pub(crate) nameservers: Vec<IpAddr>,
    /// The domains as the server sent them. They are not yet checked to be valid DNS names.
    pub(crate) search_domains: Vec<String>,
    pub(crate) time_servers: Vec<IpAddr>,
    pub(crate) hostname: Option<String>,
    pub(crate) mtu: Option<u16>,
    /// Seconds until renewal (`t1`), rebinding (`t2`) and expiry (`lifetime`).
    pub(crate) t1: u32,
    pub(crate) t2: u32,
    pub(crate) lifetime: u32,
}

/// A lease that a client holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Binding {
    #[serde(rename = "port")]
    pub(crate) link: DhcpLink,
    pub(crate) lease: Lease,
    /// The time at which the lease was acquired or last renewed.
    pub(crate) since: Millis,
}

#[derive(Debug)]
pub(crate) enum Change {
    Bound(Box<Binding>),
    Lost(DhcpLink),
}

impl Change {
    pub(crate) fn apply(self, bindings: &mut Vec<Binding>) {
        match self {
            Change::Bound(new) => match bindings.iter_mut().find(|old| old.link == new.link) {
                Some(old) => *old = *new,
                None => bindings.push(*new),
            },
            Change::Lost(link) => bindings.retain(|binding| binding.link != link),
        }
    }
}

/// The fields that match a reply to this client: the MAC address and the transaction ID.
#[derive(Debug, Clone, Copy)]
struct Identity {
    mac: [u8; 6],
    xid: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outgoing {
    Discover,
    /// A request that accepts an offer.
    Select {
        address: IpAddr,
        server: Vec<u8>,
    },
    /// A request that checks whether a lease is still good on this network.
    Confirm {
        address: IpAddr,
    },
    /// A request that renews with `server`, or rebinds with any server if `server` is `None`.
    Extend {
        address: IpAddr,
        server: Option<Vec<u8>>,
    },
    /// Gives back an address that another host uses.
    Decline {
        address: IpAddr,
        server: Vec<u8>,
    },
}

/// A reply to this client. The decoder drops all other messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Incoming {
    Offer(Lease),
    Ack(Lease),
    Nak,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    Received(Incoming),
    /// The deadline has passed.
    Timer,
    /// The result of [`Action::Probe`].
    Probed {
        is_in_use: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Send(Outgoing),
    /// Find out whether another host uses the address. The result is the next event.
    Probe(IpAddr),
    Configure(Box<Lease>),
    /// Remove the lease's address from the interface.
    Deconfigure(Box<Lease>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// Waiting before the next discovery.
    Init,
    Selecting {
        tries: u32,
    },
    Requesting {
        offer: Lease,
        tries: u32,
    },
    Probing {
        lease: Lease,
    },
    /// Asking the servers whether a lease from before a restart is still valid.
    Rebooting {
        lease: Lease,
        since: Millis,
        tries: u32,
    },
    Bound {
        lease: Lease,
        since: Millis,
    },
    /// RENEWING until `t2`, then REBINDING.
    Extending {
        lease: Lease,
        since: Millis,
    },
}

/// A client on one interface.
#[derive(Debug)]
pub(crate) struct Client {
    state: State,
    deadline: Millis,
    /// The number of addresses that were refused, lost or declined since the last renewal.
    failures: u32,
}

/// How many times the client sends a request for an offered or remembered address before it stops waiting for a reply.
const REQUEST_TRIES: u32 = 4;

impl Client {
    /// Starts looking for a server.
    pub(crate) fn start(now: Millis) -> (Self, Vec<Action>) {
        let mut client = Self { state: State::Selecting { tries: 0 }, deadline: now, failures: 0 };
        let actions = client.discover(0, now);
        (client, actions)
    }

    /// Continues with a lease acquired at `since`. It stays in use unless a server objects (RFC 2131, 3.2).
    pub(crate) fn resume(lease: Lease, since: Millis, now: Millis) -> (Self, Vec<Action>) {
        let mut client = Self { state: State::Rebooting { lease, since, tries: 0 }, deadline: now, failures: 0 };
        let actions = client.step(Event::Timer, now);
        (client, actions)
    }

    /// Returns the time at which the next [`Event::Timer`] is due.
    pub(crate) fn deadline(&self) -> Millis {
        self.deadline
    }

    pub(crate) fn step(&mut self, event: Event, now: Millis) -> Vec<Action> {
        // `Selecting` is only a placeholder. Every arm below sets the real next state.
        let state = std::mem::replace(&mut self.state, State::Selecting { tries: 0 });
        match (state, event) {
            (State::Init, Event::Timer) => self.discover(0, now),
            (State::Selecting { .. }, Event::Received(Incoming::Offer(offer))) => self.request(offer, 0, now),
            (State::Selecting { tries }, Event::Timer) => self.discover(tries, now),
            (State::Requesting { offer, .. }, Event::Received(Incoming::Ack(lease)))
                if lease.address.addr() == offer.address.addr() =>
            {
                self.probe(lease)
            }
            (State::Requesting { .. }, Event::Received(Incoming::Nak)) => self.start_over(NO_DELAY, now),
            (State::Requesting { offer, tries }, Event::Timer) if tries < REQUEST_TRIES => {
                self.request(offer, tries, now)
            }
            (State::Requesting { .. }, Event::Timer) => self.discover(0, now),
            (State::Probing { lease }, Event::Probed { is_in_use: false }) => self.bind(lease, now),
            (State::Probing { lease }, Event::Probed { is_in_use: true }) => self.decline(lease, now),
            (State::Rebooting { lease, since, tries }, Event::Timer) => self.confirm(lease, since, tries, now),
            (State::Bound { lease, since } | State::Extending { lease, since }, Event::Timer) => {
                self.extend(lease, since, now)
            }
            (State::Extending { lease, .. } | State::Rebooting { lease, .. }, Event::Received(Incoming::Ack(new))) => {
                self.renewed(lease, new, now)
            }
            (State::Extending { lease, .. } | State::Rebooting { lease, .. }, Event::Received(Incoming::Nak)) => {
                self.lost(lease, now)
            }
            // Ignore late and unexpected messages.
            (state, _) => {
                self.state = state;
                Vec::new()
            }
        }
    }

    fn discover(&mut self, tries: u32, now: Millis) -> Vec<Action> {
        self.state = State::Selecting { tries: tries.saturating_add(1) };
        self.deadline = now + retransmit_delay(tries);
        vec![Action::Send(Outgoing::Discover)]
    }

    fn request(&mut self, offer: Lease, tries: u32, now: Millis) -> Vec<Action> {
        let send = Outgoing::Select { address: offer.address.addr(), server: offer.server.clone() };
        self.state = State::Requesting { offer, tries: tries + 1 };
        self.deadline = now + retransmit_delay(tries);
        vec![Action::Send(send)]
    }

    fn confirm(&mut self, lease: Lease, since: Millis, tries: u32, now: Millis) -> Vec<Action> {
        if now >= since + seconds(lease.lifetime) {
            return self.lost(lease, now);
        }
        // No server has objected, so the lease stays in use.
        if tries == REQUEST_TRIES {
            self.deadline = since + seconds(lease.t1);
            self.state = State::Bound { lease, since };
            return Vec::new();
        }
        let send = Outgoing::Confirm { address: lease.address.addr() };
        self.state = State::Rebooting { lease, since, tries: tries + 1 };
        self.deadline = now + retransmit_delay(tries);
        vec![Action::Send(send)]
    }

    fn probe(&mut self, lease: Lease) -> Vec<Action> {
        let address = lease.address.addr();
        self.state = State::Probing { lease };
        vec![Action::Probe(address)]
    }

    fn decline(&mut self, lease: Lease, now: Millis) -> Vec<Action> {
        let mut actions = vec![Action::Send(Outgoing::Decline { address: lease.address.addr(), server: lease.server })];
        actions.extend(self.start_over(DECLINE_DELAY, now));
        actions
    }

    fn renewed(&mut self, old: Lease, new: Lease, now: Millis) -> Vec<Action> {
        self.failures = 0;
        if old.address == new.address {
            return self.bind(new, now);
        }
        let mut actions = vec![Action::Deconfigure(Box::new(old))];
        actions.extend(self.probe(new));
        actions
    }

    fn bind(&mut self, lease: Lease, now: Millis) -> Vec<Action> {
        let actions = vec![Action::Configure(Box::new(lease.clone()))];
        self.deadline = now + seconds(lease.t1);
        self.state = State::Bound { lease, since: now };
        actions
    }

    /// Renews or rebinds. The next retransmission is due after half of the time that remains until `t2` (when renewing)
    /// or until expiry (when rebinding), with a minimum of one minute (RFC 2131, 4.4.5).
    fn extend(&mut self, lease: Lease, since: Millis, now: Millis) -> Vec<Action> {
        let rebind = since + seconds(lease.t2);
        let end = since + seconds(lease.lifetime);
        if now >= end {
            return self.lost(lease, now);
        }
        let (server, phase_end) = if now < rebind { (Some(lease.server.clone()), rebind) } else { (None, end) };
        let send = Outgoing::Extend { address: lease.address.addr(), server };
        let delay = ((phase_end - now) / 2).max(seconds(60));
        self.deadline = (now + delay).min(phase_end);
        self.state = State::Extending { lease, since };
        vec![Action::Send(send)]
    }

    fn lost(&mut self, lease: Lease, now: Millis) -> Vec<Action> {
        let mut actions = vec![Action::Deconfigure(Box::new(lease))];
        actions.extend(self.start_over(NO_DELAY, now));
        actions
    }

    /// Restarts discovery, waiting at least `least_delay`. The first failure adds no backoff, because a rejection is
    /// normal after a move to another network. Further failures back off from 1 to 64 seconds.
    fn start_over(&mut self, least_delay: Millis, now: Millis) -> Vec<Action> {
        let backoff: Millis = if self.failures == 0 { 0 } else { 1000 << (self.failures - 1).min(6) };
        let delay = backoff.max(least_delay);
        self.failures = self.failures.saturating_add(1);
        if delay == 0 {
            return self.discover(0, now);
        }
        self.state = State::Init;
        self.deadline = now + delay;
        Vec::new()
    }
}

/// Returns a delay that doubles from 1 to 16 seconds. The RFC starts at 4 seconds, but that would slow down the boot.
fn retransmit_delay(tries: u32) -> Millis {
    1000 << tries.min(4)
}

/// Returns `(t1, t2, lifetime)`. If the server's `t1` or `t2` is missing or out of range, the default of RFC 2131
/// applies: half of the lifetime for `t1`, and seven eighths for `t2`.
fn timers(t1: Option<u32>, t2: Option<u32>, lifetime: u32) -> (u32, u32, u32) {
    let lifetime = lifetime.clamp(2 * MIN_RENEWAL, YEAR);
    let t2 = t2.filter(|t| (MIN_RENEWAL..lifetime).contains(t)).unwrap_or(lifetime - lifetime / 8);
    let t1 = t1.filter(|t| (MIN_RENEWAL..t2).contains(t)).unwrap_or(lifetime / 2).min(t2);
    (t1, t2, lifetime)
}

fn seconds(s: u32) -> Millis {
    u64::from(s) * 1000
}
