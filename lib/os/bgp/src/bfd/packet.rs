//! Encodes and decodes the control packet of Bidirectional Forwarding Detection (RFC 5880, section 4.1). Authentication
//! is not supported.

use std::time::Duration;

use crate::status::BfdState;

const VERSION: u8 = 1;
const LENGTH: usize = 24;

// The flag bits in the second byte.
pub const POLL: u8 = 0x20;
pub const FINAL: u8 = 0x10;
const AUTHENTICATION: u8 = 0x04;
pub const DEMAND: u8 = 0x02;
const MULTIPOINT: u8 = 0x01;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    pub diagnostic: u8,
    pub state: BfdState,
    pub flags: u8,
    pub multiplier: u8,
    /// The ID that the sender has chosen for the session.
    pub my_discriminator: u32,
    /// The ID that the receiver has chosen, or 0 if the sender does not know that ID yet.
    pub your_discriminator: u32,
    /// The interval at which the sender would like to send.
    pub desired_tx: Duration,
    /// The shortest interval at which the sender can receive.
    pub required_rx: Duration,
}

impl Packet {
    pub fn encode(&self) -> Vec<u8> {
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        // The first byte has the version (3 bits) and the diagnostic (5 bits). The second byte has the state (2 bits)
        // and the flags (6 bits).
        let head =
            [(VERSION << 5) | self.diagnostic, ((self.state as u8) << 6) | self.flags, self.multiplier, LENGTH as u8];
        // The last word is "Required Min Echo RX Interval". Zero means that we do not support echo packets.
        let words =
            [self.my_discriminator, self.your_discriminator, micros(self.desired_tx), micros(self.required_rx), 0];
        head.into_iter().chain(words.into_iter().flat_map(u32::to_be_bytes)).collect()
    }

    /// Returns `None` for a packet that must be discarded according to section 6.8.6.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        use BfdState::{AdminDown, Down, Init, Up};
        // The words and bit fields are laid out as in `encode`.
        let &[[first, second, multiplier, length], my, your, tx, rx, ..] = bytes.as_chunks::<4>().0 else {
            return None;
        };
        let packet = Packet {
            diagnostic: first & 0x1f,
            state: [AdminDown, Down, Init, Up][usize::from(second >> 6)],
            flags: second & 0x3f,
            multiplier,
            my_discriminator: u32::from_be_bytes(my),
            your_discriminator: u32::from_be_bytes(your),
            desired_tx: Duration::from_micros(u32::from_be_bytes(tx).into()),
            required_rx: Duration::from_micros(u32::from_be_bytes(rx).into()),
        };
        let version = first >> 5;
        let is_valid = version == VERSION
            && (LENGTH..=bytes.len()).contains(&usize::from(length))
            && multiplier != 0
            && packet.flags & (AUTHENTICATION | MULTIPOINT) == 0
            && packet.my_discriminator != 0
            // The receiver's ID may be 0 (unknown) only while the sender's session is down.
            && (packet.your_discriminator != 0 || matches!(packet.state, AdminDown | Down));
        is_valid.then_some(packet)
    }
}
