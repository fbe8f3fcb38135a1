//! The wire format of claims, by which a machine tells the others on its network which load balancer addresses it
//! announces. This file does no I/O.
//!
//! A claim is an Ethernet broadcast with EtherType 0x88b5. Its payload is `Crtn`, a version, the claim type, the number
//! of addresses, and 16 bytes per address (IPv4-mapped for IPv4, RFC 4291). Like ARP it is unauthenticated: an attacker
//! who can send claims could also spoof ARP replies.

use std::net::{IpAddr, Ipv6Addr};

use netlink::frames::{BROADCAST, Mac};

use super::election::Claim;

/// Local Experimental EtherType 1 (IEEE 802).
pub const ETHER_TYPE: u16 = 0x88b5;
/// The magic number, followed by the version.
const MAGIC: [u8; 5] = *b"Crtn\x01";
const ETHERNET_HEADER_LENGTH: usize = 14;
const ADDRESS_LENGTH: usize = 16;
/// The Ethernet header, the magic number with the version, the claim type and the number of addresses.
const HEADER_LENGTH: usize = ETHERNET_HEADER_LENGTH + MAGIC.len() + 2;
/// Addresses per frame, chosen to fit the standard Ethernet MTU.
const MAX_ADDRESSES: usize = 90;

/// One machine's claim on a list of addresses.
#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    pub from: Mac,
    pub claim: Claim,
    pub addresses: Vec<IpAddr>,
}

/// Encodes a message into as many frames as it needs.
pub fn frames(message: &Message) -> impl Iterator<Item = Vec<u8>> {
    let claim_type = match message.claim {
        Claim::Held { healthy: true } => 0,
        Claim::Held { healthy: false } => 1,
        Claim::Released => 2,
    };
    message.addresses.chunks(MAX_ADDRESSES).map(move |part| {
        let mut frame = Vec::with_capacity(HEADER_LENGTH + ADDRESS_LENGTH * part.len());
        frame.extend(BROADCAST);
        frame.extend(message.from);
        frame.extend(ETHER_TYPE.to_be_bytes());
        frame.extend(MAGIC);
        // The length fits in a byte, since it is at most MAX_ADDRESSES.
        frame.extend([claim_type, part.len() as u8]);
        for ip in part {
            frame.extend(match ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                IpAddr::V6(ip) => ip.octets(),
            });
        }
        frame
    })
}

/// Decodes a frame, or returns `None` if it is not a claim. Ignores trailing Ethernet padding.
pub fn decode(frame: &[u8]) -> Option<Message> {
    let (header, payload) = frame.split_at_checked(HEADER_LENGTH)?;
    // The first six bytes are the destination MAC address.
    let source = &header[6..12];
    let ether_type = &header[12..14];
    let magic = &header[14..19];
    let claim_type = header[19];
    let address_count = usize::from(header[20]);
    if ether_type != ETHER_TYPE.to_be_bytes() || magic != MAGIC {
        return None;
    }
    let claim = match claim_type {
        0 => Claim::Held { healthy: true },
        1 => Claim::Held { healthy: false },
        2 => Claim::Released,
        _ => return None,
    };
    let address_bytes = payload.get(..ADDRESS_LENGTH * address_count)?;
    let (addresses, _) = address_bytes.as_chunks::<ADDRESS_LENGTH>();
    let addresses = addresses.iter().map(|octets| Ipv6Addr::from(*octets).to_canonical()).collect();
    Some(Message { from: source.try_into().ok()?, claim, addresses })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_round_trip() {
        let v6: IpAddr = "2001:db8::7".parse().unwrap();
        for claim in [Claim::Held { healthy: true }, Claim::Held { healthy: false }, Claim::Released] {
            let message = Message { from: [2, 0, 0, 0, 0, 1], claim, addresses: vec![[192, 0, 2, 1].into(), v6] };
            let mut wire: Vec<Vec<u8>> = frames(&message).collect();
            // Add padding, which the decoder must ignore.
            wire[0].resize(100, 0);
            assert_eq!((wire.len(), decode(&wire[0])), (1, Some(message)));
        }
        // These addresses need several frames, each within Ethernet's limit of 1514 bytes.
        let many = (0..200).map(|last| IpAddr::from([192, 0, 2, last])).collect();
        let message = Message { from: [2, 0, 0, 0, 0, 1], claim: Claim::Released, addresses: many };
        let wire: Vec<Vec<u8>> = frames(&message).collect();
        assert!(wire.iter().all(|frame| frame.len() <= 1514));
        let received: Vec<IpAddr> = wire.iter().flat_map(|frame| decode(frame).unwrap().addresses).collect();
        assert_eq!(received, message.addresses);
    }

    #[test]
    fn other_frames_are_ignored() {
        let message = Message { from: [2; 6], claim: Claim::Released, addresses: vec![[192, 0, 2, 1].into()] };
        let good = frames(&message).next().unwrap();
        let with = |at: usize, byte: u8| {
            let mut frame = good.clone();
            frame[at] = byte;
            frame
        };
        let cases = [
            vec![],
            good[..20].to_vec(), // The header is truncated.
            good[..30].to_vec(), // The address is truncated.
            with(12, 8),         // Another EtherType.
            with(18, 2),         // An unknown version.
            with(19, 3),         // An unknown claim type.
            with(20, 9),         // More addresses than the frame holds.
        ];
        for frame in cases {
            assert_eq!(decode(&frame), None, "{frame:?}");
        }
    }

    #[test]
    fn fuzz_address_claim() {
        let addresses = vec![[192, 0, 2, 1].into(), Ipv6Addr::LOCALHOST.into()];
        let seed = Message { from: [2; 6], claim: Claim::Released, addresses };
        fuzzing::check(10_000, &Vec::from_iter(frames(&seed)), |frame| {
            let Some(message) = decode(frame) else { return false };
            let again: Vec<IpAddr> = frames(&message).flat_map(|frame| decode(&frame).unwrap().addresses).collect();
            assert_eq!(again, message.addresses);
            true
        });
    }
}
