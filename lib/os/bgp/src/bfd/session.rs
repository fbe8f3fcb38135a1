//! The state machine of one Bidirectional Forwarding Detection (BFD) session, in the asynchronous mode of RFC 5880. It
//! does no I/O and reads no clock: the caller passes in packets and the time, and sends the packets that come back.

use std::time::{Duration, Instant};

use super::packet::{DEMAND, FINAL, POLL, Packet};
use crate::config::Bfd;
use crate::status::BfdState::{self, AdminDown, Down, Init, Up};

/// The shortest transmit interval that RFC 5880 allows for a session that is not up.
const MIN_INTERVAL_WHILE_DOWN: Duration = Duration::from_secs(1);
/// After a crash, this process ends its predecessor's session by sending `AdminDown`. It then stays silent for this
/// fraction of the transmit interval, because the BIRD routing daemon reads a session's state later, in another thread.
/// If our new session's `Down` has replaced the `AdminDown` by then, BIRD may drop our routes.
const PAUSE_AFTER_ADMIN_DOWN: f64 = 0.25;

// The diagnostic codes, which tell the peer why the state last changed.
const NONE: u8 = 0;
const TIME_EXPIRED: u8 = 1;
const NEIGHBOUR_DOWN: u8 = 3;
const ADMINISTRATIVELY_DOWN: u8 = 7;

pub struct Session {
    pub state: BfdState,
    /// Set when the session was up and one side stopped hearing the other. The caller resets it.
    pub has_failed: bool,
    config: Bfd,
    /// Our ID for this session. The peer echoes it in `your_discriminator`.
    discriminator: u32,
    diagnostic: u8,
    /// `None` until the peer is heard, and again once its detection time has expired.
    received: Option<Received>,
    /// True while our packets carry the Poll bit, which asks the peer to confirm a new interval.
    is_polling: bool,
    last_sent: Instant,
    /// The fraction of the transmit interval to wait after `last_sent`. Zero makes the next packet due at once.
    delay_factor: f64,
}

/// The last packet from the peer.
#[derive(Clone, Copy)]
struct Received {
    packet: Packet,
    /// The peer counts as dead if no other packet arrives before this time.
    expires: Instant,
}

impl Session {
    pub fn new(config: Bfd, discriminator: u32, now: Instant) -> Self {
        Session {
            state: Down,
            has_failed: false,
            config,
            discriminator,
            diagnostic: NONE,
            received: None,
            is_polling: false,
            last_sent: now,
            delay_factor: 0.0,
        }
    }

    /// Processes a packet from the peer, and returns the reply if one is needed at once.
    pub fn receive(&mut self, packet: Packet, now: Instant) -> Option<Packet> {
        // A peer that does not know our discriminator yet sends 0.
        if packet.your_discriminator != 0 && packet.your_discriminator != self.discriminator {
            // The packet belongs to the session of a previous process of ours that has crashed. BIRD ignores our new
            // session while the old session is up, so end the old session by answering with its discriminators.
            let must_end_old_session = self.state == Down && matches!(packet.state, Init | Up);
            if !must_end_old_session {
                return None;
            }
            self.last_sent = now;
            self.delay_factor = PAUSE_AFTER_ADMIN_DOWN;
            let (my_discriminator, your_discriminator) = (packet.your_discriminator, packet.my_discriminator);
            return Some(Packet { my_discriminator, your_discriminator, ..self.admin_down() });
        }
        let detection_time = packet.desired_tx.max(self.config.interval) * u32::from(packet.multiplier);
        self.received = Some(Received { packet, expires: now + detection_time });
        if packet.flags & FINAL != 0 {
            self.is_polling = false;
        }
        // The peer's `Down` counts as a failure only if its diagnostic reports a timeout, because the FRR routing
        // daemon also sends `Down` when it merely replaces its session.
        if self.state == Up && packet.state == Down && packet.diagnostic == TIME_EXPIRED {
            self.has_failed = true;
        }
        match (self.state, packet.state) {
            (Init | Up, AdminDown) | (Up, Down) => self.enter(Down, NEIGHBOUR_DOWN),
            (Down, Down) => self.enter(Init, self.diagnostic),
            (Down, Init) | (Init, Init | Up) => self.enter(Up, NONE),
            _ => {}
        }
        if packet.flags & POLL != 0 { Some(self.packet(FINAL)) } else { None }
    }

    /// Handles a timeout of the peer, and returns the periodic packet if it is due. `random` must be between 0 and 1.
    pub fn advance(&mut self, now: Instant, random: f64) -> Option<Packet> {
        let has_timed_out = self.received.take_if(|received| received.expires <= now).is_some();
        if has_timed_out && self.state != Down {
            self.has_failed |= self.state == Up;
            self.enter(Down, TIME_EXPIRED);
        }
        let due = self.next_packet()?;
        if due > now {
            return None;
        }
        self.last_sent = now;
        // The RFC requires jitter. Waiting 75 to 90 % of the interval is allowed with every detection multiplier.
        self.delay_factor = 0.75 + 0.15 * random;
        Some(self.packet(if self.is_polling { POLL } else { 0 }))
    }

    /// Returns the time at which to call [`Self::advance`] next.
    pub fn deadline(&self) -> Option<Instant> {
        self.next_packet().into_iter().chain(self.received.map(|received| received.expires)).min()
    }

    pub fn admin_down(&self) -> Packet {
        let desired_tx = self.config.interval.max(MIN_INTERVAL_WHILE_DOWN);
        Packet { state: AdminDown, diagnostic: ADMINISTRATIVELY_DOWN, desired_tx, ..self.packet(0) }
    }

    fn enter(&mut self, state: BfdState, diagnostic: u8) {
        self.state = state;
        self.diagnostic = diagnostic;
        // Coming up changes the interval, which the peer must confirm.
        self.is_polling = state == Up;
        self.delay_factor = 0.0;
    }

    /// Returns when the next periodic packet is due, or `None` if the peer has asked us not to send any.
    fn next_packet(&self) -> Option<Instant> {
        let mut interval = self.desired_tx();
        if let Some(Received { packet: peer, .. }) = self.received {
            let is_on_demand = peer.flags & DEMAND != 0 && (self.state, peer.state) == (Up, Up) && !self.is_polling;
            if is_on_demand || peer.required_rx.is_zero() {
                return None;
            }
            interval = interval.max(peer.required_rx);
        }
        Some(self.last_sent + interval.mul_f64(self.delay_factor))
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
            your_discriminator: self.received.map_or(0, |received| received.packet.my_discriminator),
            desired_tx: self.desired_tx(),
            required_rx: self.config.interval,
        }
    }
}
