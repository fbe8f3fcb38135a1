//! The BGP state machine of one connection. It does no I/O and reads no clock: the caller passes in received bytes and
//! the time, and writes [`Session::output`] to the socket.

mod export;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::{Duration, Instant};

use self::export::Export;
pub use self::export::other_address;
use crate::config::Peering;
use crate::error::Error;
use crate::message::update::Path;
use crate::message::{self, Message, Notification, Open};
use crate::route::{Family, Table};
use crate::status::{State, Status};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Session {
    /// Bytes for the peer. The caller removes those that it has written.
    pub output: Vec<u8>,
    input: Vec<u8>,
    state: State,
    /// The OPEN messages that we have sent and received.
    ours: Open,
    theirs: Option<Open>,
    peer_asn: u32,
    local: IpAddr,
    /// The next hop for IPv6 routes if `local` is an IPv4 address, and vice versa.
    other_family_address: Option<IpAddr>,
    /// The routes to advertise.
    table: Table,
    /// What the peer has been sent, for each family. The indexes are those of `theirs.families`.
    exports: [Export; 2],
    /// True if the peer may need UPDATE messages that have not been generated yet.
    is_dirty: bool,
    /// The negotiated hold time; `None` if it is zero, which disables the timers.
    hold_time: Option<Duration>,
    /// When the hold timer expires.
    expires: Option<Instant>,
    next_keepalive: Option<Instant>,
}

impl Session {
    pub fn new(peering: &Peering, local: IpAddr, now: Instant) -> Self {
        let seconds = |time: Duration| u16::try_from(time.as_secs()).unwrap_or(u16::MAX);
        let ours = Open {
            asn: peering.asn,
            hold_time: seconds(peering.peer.hold_time),
            router_id: peering.router_id,
            families: Family::ALL.to_vec(),
            four_byte_as: true,
            extended_next_hop: local.is_ipv6(),
            restart_time: peering.peer.restart_time.map(seconds),
        };
        let mut output = Vec::new();
        ours.encode(&mut output);
        Session {
            output,
            input: Vec::new(),
            state: State::OpenSent,
            ours,
            theirs: None,
            peer_asn: peering.peer.asn,
            local,
            other_family_address: None,
            table: Table::default(),
            exports: Default::default(),
            is_dirty: true,
            hold_time: None,
            expires: Some(now + HANDSHAKE_TIMEOUT),
            next_keepalive: None,
        }
    }

    pub fn set_table(&mut self, table: Table) {
        self.table = table;
        self.is_dirty = true;
    }

    pub fn set_other_address(&mut self, address: Option<IpAddr>) {
        self.is_dirty |= self.other_family_address != address;
        self.other_family_address = address;
    }

    pub fn receive(&mut self, bytes: &[u8], now: Instant) -> Result<(), Error> {
        let input = [self.input.as_slice(), bytes].concat();
        let mut rest = input.as_slice();
        while let Some(message) = message::take(&mut rest).map_err(Error::Sent)? {
            match (self.state, message) {
                (_, Message::Notification(notification)) => return Err(Error::Received(notification)),
                (State::OpenSent, Message::Open(open)) => self.accept(open, now)?,
                (State::OpenConfirm, Message::Keepalive) => self.state = State::Established,
                // This speaker only advertises routes, so the peer's updates merely restart the hold timer.
                (State::Established, Message::Keepalive | Message::Update) => {}
                (State::Established, Message::RouteRefresh) => {
                    for export in &mut self.exports {
                        export.refresh();
                    }
                    self.is_dirty = true;
                }
                _ => return Err(Error::Sent(Notification::UNEXPECTED)),
            }
            if self.state == State::Established {
                self.expires = self.hold_time.map(|time| now + time);
            }
        }
        self.input = rest.to_vec();
        Ok(())
    }

    fn accept(&mut self, open: Open, now: Instant) -> Result<(), Error> {
        if open.asn != self.peer_asn {
            return Err(Error::PeerAs { found: open.asn, expected: self.peer_asn });
        }
        // A router ID must not be zero, and must be unique within an AS (RFC 6286).
        if open.router_id.is_unspecified() || (open.asn, open.router_id) == (self.ours.asn, self.ours.router_id) {
            return Err(Error::Sent(Notification::BAD_ROUTER_ID));
        }
        // RFC 4271 requires a hold time of zero or at least three seconds, and suggests keepalives at a third of it.
        if matches!(open.hold_time, 1 | 2) {
            return Err(Error::Sent(Notification::BAD_HOLD_TIME));
        }
        let seconds = open.hold_time.min(self.ours.hold_time);
        self.hold_time = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
        self.next_keepalive = self.hold_time.map(|time| now + time / 3);
        message::keepalive(&mut self.output);
        self.state = State::OpenConfirm;
        self.theirs = Some(open);
        Ok(())
    }

    /// Handles timers and generates pending updates. Returns the time at which to call it again.
    ///
    /// Updates are generated only when the output is empty. The messages for at most one version of the table are
    /// therefore buffered, and a slow peer skips intermediate versions.
    pub fn advance(&mut self, now: Instant) -> Result<Option<Instant>, Error> {
        if self.expires.is_some_and(|time| time <= now) {
            return Err(Error::Sent(Notification::HOLD_TIMER_EXPIRED));
        }
        if self.is_dirty && self.output.is_empty() {
            self.export();
        }
        if self.next_keepalive.is_some_and(|time| time <= now) {
            self.next_keepalive = self.hold_time.map(|time| now + time / 3);
            if self.output.is_empty() {
                message::keepalive(&mut self.output);
            }
        }
        Ok(self.expires.into_iter().chain(self.next_keepalive).min())
    }

    /// Withdraws all routes, and then sends the notification that ends the session.
    pub fn shut_down(&mut self) {
        let is_complete = true;
        self.set_table(Table::new(Vec::new(), is_complete));
        self.export();
        Notification::SHUTDOWN.encode(&mut self.output);
    }

    fn export(&mut self) {
        let Some(theirs) = &self.theirs else { return };
        if self.state != State::Established {
            return;
        }
        let external = Path::External { asn: self.ours.asn, four_byte_as: theirs.four_byte_as };
        let path = if theirs.asn == self.ours.asn { Path::Internal } else { external };
        for (index, &family) in theirs.families.iter().enumerate() {
            let next_hop = self.next_hop(theirs, family);
            self.exports[index].update(&mut self.output, family, &self.table, path, next_hop);
        }
        self.is_dirty = false;
    }

    fn next_hop(&self, theirs: &Open, family: Family) -> Option<IpAddr> {
        let local_fits = match family {
            // With the extended next hop capability (RFC 8950), an IPv4 route may have an IPv6 next hop.
            Family::IPv4 => self.local.is_ipv4() || theirs.extended_next_hop,
            Family::IPv6 => self.local.is_ipv6(),
        };
        if local_fits { Some(self.local) } else { self.other_family_address }
    }

    /// Updates `status`. The route counts are left unchanged while updates are still pending.
    pub fn report(&self, status: &mut Status) {
        status.enter(self.state);
        let Some(theirs) = &self.theirs else { return };
        if self.is_dirty {
            return;
        }
        status.graceful_restart = self.ours.restart_time.is_some() && theirs.restart_time.is_some();
        status.advertised = 0;
        status.withheld = None;
        for family in Family::ALL.into_iter().filter(|family| self.table.of(*family).len() > 0) {
            if !theirs.families.contains(&family) {
                status.withheld = Some(format!("the peer has not enabled {family:?} routes"));
            } else if self.next_hop(theirs, family).is_none() {
                status.withheld = Some(format!("the link to the peer has no {family:?} address for a next hop"));
            } else {
                status.advertised += self.table.of(family).len();
            }
        }
    }
}
