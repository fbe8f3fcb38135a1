//! The state machine of RFC 5880 in asynchronous mode, without clock or I/O.

use std::time::{Duration, Instant};

use super::packet::{DEMAND, FINAL, POLL, Packet};
use crate::config::Bfd;
use crate::status::BfdState::{self, AdminDown, Down, Init, Up};

/// The least interval of a session that is not up.
const MIN_INTERVAL_WHILE_DOWN: Duration = Duration::from_secs(1);
/// The share of that interval for which we are silent after ending an orphaned session. BIRD looks up the reason for
/// the end in another thread, and may drop our routes if our `Down` has replaced the `AdminDown` by then.
const PAUSE_AFTER_ADMIN_DOWN: f64 = 0.25;

// Diagnostics.
const NONE: u8 = 0;
const TIME_EXPIRED: u8 = 1;
const NEIGHBOUR_DOWN: u8 = 3;
const ADMINISTRATIVELY_DOWN: u8 = 7;

pub struct Session {
    pub state: BfdState,
    /// It was up, and one side has stopped hearing the other.
    pub has_failed: bool,
    config: Bfd,
    discriminator: u32,
    diagnostic: u8,
    /// The peer's last packet, and the end of its detection time.
    heard: Option<(Packet, Instant)>,
    is_polling: bool,
    /// The time of our last packet, and the share of the interval until the next.
    sent: (Instant, f64),
}

impl Session {
    pub fn new(config: Bfd, discriminator: u32, now: Instant) -> Self {
        let sent = (now, 0.0);
        Session {
            state: Down,
            has_failed: false,
            config,
            discriminator,
            diagnostic: NONE,
            heard: None,
            is_polling: false,
            sent,
        }
    }

    /// Returns the answer, if one is needed.
    pub fn receive(&mut self, packet: Packet, now: Instant) -> Option<Packet> {
        if ![0, self.discriminator].contains(&packet.your_discriminator) {
            // It is for a process that has crashed. BIRD ignores ours while that session is up, so we end it.
            if self.state != Down || !matches!(packet.state, Init | Up) {
                return None;
            }
            self.sent = (now, PAUSE_AFTER_ADMIN_DOWN);
            let (my_discriminator, your_discriminator) = (packet.your_discriminator, packet.my_discriminator);
            return Some(Packet { my_discriminator, your_discriminator, ..self.admin_down() });
        }
        self.heard = Some((packet, now + packet.desired_tx.max(self.config.interval) * u32::from(packet.multiplier)));
        self.is_polling &= packet.flags & FINAL == 0;
        // FRR also says Down when it merely replaces its session.
        self.has_failed |= (self.state, packet.state, packet.diagnostic) == (Up, Down, TIME_EXPIRED);
        match (self.state, packet.state) {
            (Init | Up, AdminDown) | (Up, Down) => self.enter(Down, NEIGHBOUR_DOWN),
            (Down, Down) => self.enter(Init, self.diagnostic),
            (Down, Init) | (Init, Init | Up) => self.enter(Up, NONE),
            _ => {}
        }
        (packet.flags & POLL != 0).then(|| self.packet(FINAL))
    }

    /// Returns the packet that is due. `random` lies between 0 and 1.
    pub fn advance(&mut self, now: Instant, random: f64) -> Option<Packet> {
        if self.heard.take_if(|(_, expires)| *expires <= now).is_some() && self.state != Down {
            self.has_failed |= self.state == Up;
            self.enter(Down, TIME_EXPIRED);
        }
        self.next_packet().filter(|time| *time <= now)?;
        // This range of jitter is allowed with every multiplier.
        self.sent = (now, 0.75 + 0.15 * random);
        Some(self.packet(if self.is_polling { POLL } else { 0 }))
    }

    /// Returns the time at which to advance.
    pub fn deadline(&self) -> Option<Instant> {
        self.next_packet().into_iter().chain(self.heard.map(|(_, expires)| expires)).min()
    }

    pub fn admin_down(&self) -> Packet {
        let desired_tx = self.config.interval.max(MIN_INTERVAL_WHILE_DOWN);
        Packet { state: AdminDown, diagnostic: ADMINISTRATIVELY_DOWN, desired_tx, ..self.packet(0) }
    }

    fn enter(&mut self, state: BfdState, diagnostic: u8) {
        // Coming up changes the interval, which the peer must confirm.
        (self.state, self.diagnostic, self.is_polling) = (state, diagnostic, state == Up);
        self.sent.1 = 0.0;
    }

    fn next_packet(&self) -> Option<Instant> {
        let mut interval = self.desired_tx();
        if let Some((peer, _)) = self.heard {
            let is_on_demand = peer.flags & DEMAND != 0 && (self.state, peer.state) == (Up, Up) && !self.is_polling;
            if is_on_demand || peer.required_rx.is_zero() {
                return None;
            }
            interval = interval.max(peer.required_rx);
        }
        Some(self.sent.0 + interval.mul_f64(self.sent.1))
    }

    fn desired_tx(&self) -> Duration {
        if self.state == Up { self.config.interval } else { self.config.interval.max(MIN_INTERVAL_WHILE_DOWN) }
    }

    fn packet(&self, flags: u8) -> Packet {
        Packet {
            diagnostic: self.diagnostic,
            state: self.state,
            flags,
            multiplier: self.config.multiplier,
            my_discriminator: self.discriminator,
            your_discriminator: self.heard.map_or(0, |(peer, _)| peer.my_discriminator),
            desired_tx: self.desired_tx(),
            required_rx: self.config.interval,
        }
    }
}
