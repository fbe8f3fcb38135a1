//! Encodes and decodes VRRP version 3 advertisements for one IPv4 address (RFC 9568, section 5).
//!
//! The bytes of a message are: version and type, router ID, priority, number of addresses, two bytes with the interval
//! in hundredths of a second (the low 12 bits), two bytes of checksum, and the addresses.

use std::net::Ipv4Addr;
use std::time::Duration;

use machine_config::VirtualIp;
use netlink::frames::internet_checksum;

use super::router::{Advertisement, INTERVAL};

/// VRRP's IP protocol number.
pub(super) const PROTOCOL: i32 = 112;
pub(super) const GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 18);
/// A packet that arrives with this time to live has not passed a router.
pub(super) const TTL: u8 = 255;
/// Version 3 and type 1, an advertisement.
const VERSION_AND_TYPE: u8 = 0x31;

/// Builds the payload of an IP packet. Unlike some readings of RFC 5798, the checksum covers no pseudo-header.
pub(super) fn encode(shared: VirtualIp, priority: u8) -> Vec<u8> {
    let mut message = vec![VERSION_AND_TYPE, shared.router_id, priority, 1];
    message.extend(((INTERVAL.as_millis() / 10) as u16).to_be_bytes());
    // The checksum at bytes 6..8 is zero while it is being computed.
    message.extend([0, 0]);
    message.extend(shared.address.octets());
    let checksum = internet_checksum(&message);
    message[6..8].copy_from_slice(&checksum.to_be_bytes());
    message
}

/// Reads an IP packet that advertises `address`. The router ID is ignored: two clusters may use the same ID, and the
/// machines of one cluster have different IDs while the setting is being changed.
pub(super) fn decode(packet: &[u8], address: Ipv4Addr) -> Option<Advertisement> {
    // The low four bits of an IP header give its length in 32-bit words. The header has the TTL at byte 8, the source
    // address at 12..16, and the destination address at 16..20.
    let header_length = usize::from(packet.first()? & 0xf) * 4;
    let (header, message) = packet.split_at_checked(header_length)?;
    let &[VERSION_AND_TYPE, _, priority, count, interval_high, interval_low, _, _, ref addresses @ ..] = message else {
        return None;
    };
    let from = <[u8; 4]>::try_from(header.get(12..16)?).ok()?.into();
    let interval = Duration::from_millis(10 * u64::from(u16::from_be_bytes([interval_high & 0xf, interval_low])));
    // By default, keepalived's checksum includes a pseudo-header: both IP addresses, the protocol and the length.
    // If such packets were rejected, both keepalived and this machine would hold the address.
    let length = u16::try_from(message.len()).ok()?.to_be_bytes();
    let with_pseudo_header = [header.get(12..20)?, &[0, PROTOCOL as u8], &length, message].concat();
    let is_intact = internet_checksum(message) == 0 || internet_checksum(&with_pseudo_header) == 0;
    let is_valid = header[8] == TTL && is_intact && addresses.len() == 4 * usize::from(count) && !interval.is_zero();
    let is_ours = addresses.chunks(4).any(|octets| octets == address.octets());
    if !is_valid || !is_ours {
        return None;
    }
    Some(Advertisement { from, priority, interval })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARED: VirtualIp = VirtualIp { address: Ipv4Addr::new(10, 9, 0, 9), router_id: 9 };
    /// The IP header of a VRRP packet from 10.9.0.1, with TTL 255.
    const HEADER: [u8; 20] = [0x45, 0, 0, 32, 0, 0, 0x40, 0, 255, 112, 0, 0, 10, 9, 0, 1, 224, 0, 0, 18];

    #[test]
    fn an_advertisement_has_the_fields_of_the_rfc() {
        // Router ID 9, priority 50, one address, an interval of 25 centiseconds, the checksum, and the address.
        assert_eq!(encode(SHARED, 50), [0x31, 9, 50, 1, 0, 25, 0x92, 0xca, 10, 9, 0, 9]);
    }

    #[test]
    fn only_intact_advertisements_of_our_address_count() {
        let packet = |shared| [&HEADER[..], &encode(shared, 50)].concat();
        let expected = Some(Advertisement { from: Ipv4Addr::new(10, 9, 0, 1), priority: 50, interval: INTERVAL });
        assert_eq!(decode(&packet(SHARED), SHARED.address), expected);
        assert_eq!(decode(&packet(VirtualIp { router_id: 7, ..SHARED }), SHARED.address), expected);
        let other_cluster = VirtualIp { address: Ipv4Addr::new(10, 9, 1, 9), ..SHARED };
        assert_eq!(decode(&packet(other_cluster), SHARED.address), None);
        // Corrupt or truncate the packet at the IP header's length (0), the TTL (8), and each byte of the VRRP message.
        for index in [0, 8].into_iter().chain(20..32) {
            let mut damaged = packet(SHARED);
            damaged[index] ^= 1;
            assert_eq!(decode(&damaged, SHARED.address), None, "byte {index}");
            assert_eq!(decode(&packet(SHARED)[..index], SHARED.address), None, "{index} bytes");
        }
    }

    #[test]
    fn fuzz_vrrp() {
        fuzzing::check(10_000, &[[&HEADER[..], &encode(SHARED, 50)].concat()], |packet| {
            let Some(advertisement) = decode(packet, SHARED.address) else { return false };
            assert!(packet[8] == TTL && !advertisement.interval.is_zero());
            true
        });
    }
}
