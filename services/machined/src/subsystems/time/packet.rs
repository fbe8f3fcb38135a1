//! Encodes and decodes NTP packets in client mode (RFC 5905, sections 7 and 8).

use jiff::{SignedDuration, Timestamp};
use linux::clock::Leap;

/// The size of a packet without extensions.
pub(super) const LENGTH: usize = 48;
/// Seconds from 1900, NTP's epoch, to 1970.
const UNIX_EPOCH: i128 = 2_208_988_800;
const NANOS: i128 = 1_000_000_000;
// The values of the mode field.
const CLIENT: u8 = 3;
const SERVER: u8 = 4;
// The byte offsets of the fields that a client uses.
const ROOT_DELAY: usize = 4;
const ROOT_DISPERSION: usize = 8;
const REFERENCE_ID: usize = 12;
const ORIGIN: usize = 24;
const RECEIVE: usize = 32;
const TRANSMIT: usize = 40;
const VERSION: u8 = 4;
/// The leap indicator of a server whose own clock is not synchronized.
const LEAP_UNSYNCHRONIZED: u8 = 3;
/// A lower bound for the round trip, so that good servers on a fast network do not contradict each other.
const MIN_DELAY: SignedDuration = SignedDuration::from_millis(10);
/// The limit on a sample's root distance, which is its maximum error. A less precise reply is rejected.
const MAX_DISTANCE: SignedDuration = SignedDuration::from_secs(5);

/// One measurement of the local clock against a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sample {
    /// Positive if the local clock is behind.
    pub(super) offset: SignedDuration,
    /// The root distance, which bounds the error of `offset`.
    pub(super) distance: SignedDuration,
    pub(super) stratum: u8,
    /// A leap second at the end of this month.
    pub(super) leap: Option<Leap>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Rejection {
    /// The packet may be forged or late, so the real reply can still come.
    #[error("not a reply to the request")]
    Unrelated,
    #[error("the server denies access")]
    Denied,
    #[error("the server asks for fewer requests")]
    RateExceeded,
    #[error("the server is not synchronized")]
    Unsynchronized,
    #[error("the server's time is too uncertain")]
    Distant,
}

/// Builds a request. A random `nonce` in place of the time hides the local clock and makes replies hard to forge.
pub(super) fn request(nonce: u64) -> [u8; LENGTH] {
    let mut packet = [0; LENGTH];
    packet[0] = (VERSION << 3) | CLIENT;
    packet[TRANSMIT..].copy_from_slice(&nonce.to_be_bytes());
    packet
}

/// Evaluates the reply to a request that was `sent` at that local time and answered after `round_trip`.
pub(super) fn evaluate(
    reply: &[u8; LENGTH],
    nonce: u64,
    sent: Timestamp,
    round_trip: SignedDuration,
) -> Result<Sample, Rejection> {
    // Reads a big-endian number of `length` bytes at the offset `at`.
    let number = |at: usize, length: usize| reply[at..at + length].iter().fold(0, |n, b| (n << 8) | u64::from(*b));
    // The first byte has the leap indicator (2 bits), the version (3 bits) and the mode (3 bits).
    let leap = reply[0] >> 6;
    let version = (reply[0] >> 3) & 7;
    let mode = reply[0] & 7;
    let stratum = reply[1];
    // A real reply comes from a server of version 3 or 4, and repeats the nonce in its origin timestamp.
    if mode != SERVER || !(3..=4).contains(&version) || number(ORIGIN, 8) != nonce {
        return Err(Rejection::Unrelated);
    }
    let received = number(RECEIVE, 8);
    let transmitted = number(TRANSMIT, 8);
    // With stratum 0, the reference ID is a "kiss code" that says why the server gives no time.
    match (stratum, &reply[REFERENCE_ID..REFERENCE_ID + 4]) {
        (0, b"DENY" | b"RSTR") => return Err(Rejection::Denied),
        (0, b"RATE") => return Err(Rejection::RateExceeded),
        // A synchronized server has a stratum from 1 to 15, and fills in both timestamps.
        (1..=15, _) if leap != LEAP_UNSYNCHRONIZED && received != 0 && transmitted != 0 => {}
        _ => return Err(Rejection::Unsynchronized),
    }
    // The network delay is the round trip without the time that the server took to answer.
    let delay = round_trip - between(received, transmitted);
    // These two fields are in 16.16 fixed point, and the shift converts them to the 32.32 format of timestamps.
    let [root_delay, root_dispersion] = [ROOT_DELAY, ROOT_DISPERSION].map(|at| between(0, number(at, 4) << 16));
    let distance = (root_delay + delay.abs()).max(MIN_DELAY) / 2 + root_dispersion;
    if distance > MAX_DISTANCE {
        return Err(Rejection::Distant);
    }
    let leap = match leap {
        1 => Some(Leap::Insert),
        2 => Some(Leap::Delete),
        _ => None,
    };
    // The request is assumed to have taken half of the delay to reach the server.
    Ok(Sample { offset: between(timestamp(sent), received) - delay / 2, distance, stratum, leap })
}

/// Converts to seconds since 1900 in 32.32 fixed point, which wrap around in 2036.
pub(super) fn timestamp(time: Timestamp) -> u64 {
    (((time.as_nanosecond() + UNIX_EPOCH * NANOS) << 32) / NANOS) as u64
}

/// Subtracts two timestamps. The result is right even across a wraparound, if they are less than 68 years apart.
fn between(earlier: u64, later: u64) -> SignedDuration {
    let fixed_point = i128::from(later.wrapping_sub(earlier).cast_signed());
    SignedDuration::from_nanos(((fixed_point * NANOS) >> 32) as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_ntp() {
        let sent = Timestamp::from_second(1_800_000_000).unwrap();
        let nonce: u64 = 7;
        // The fuzzer starts from a valid reply: the first byte, stratum 2, zeros, and then the origin, receive and
        // transmit timestamps. The closure returns whether a mutated reply was accepted.
        let times = [nonce, timestamp(sent), timestamp(sent)].map(u64::to_be_bytes);
        let reply = [&[(VERSION << 3) | SERVER, 2][..], &[0; ORIGIN - 2], times.as_flattened()].concat();
        fuzzing::check(10_000, &[reply], |packet| {
            let Some(reply) = packet.first_chunk() else { return false };
            let Ok(sample) = evaluate(reply, nonce, sent, MIN_DELAY) else { return false };
            assert!(sample.distance.is_positive() && sample.distance <= MAX_DISTANCE);
            true
        });
    }
}
