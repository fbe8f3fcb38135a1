//! Reads the addresses, protocol and ports of a packet, and matches them against a capture's conditions. This module
//! does no I/O.

use std::net::{IpAddr, SocketAddr};

use machine_api::v1::{PacketCaptureRequest, PacketProtocol};
use tonic::Status;

const ETHERTYPE_IPV4: u16 = 0x0800;
const ETHERTYPE_ARP: u16 = 0x0806;
const ETHERTYPE_802_1Q: u16 = 0x8100;
const ETHERTYPE_IPV6: u16 = 0x86dd;
const ETHERTYPE_802_1AD: u16 = 0x88a8;

// IP protocol numbers, which include the extension headers of IPv6.
const HOP_BY_HOP: u8 = 0;
const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const ICMPV6: u8 = 58;
const DESTINATION_OPTIONS: u8 = 60;
const SCTP: u8 = 132;

/// The header with which a link's packets begin. The discriminants are the link types of the pcap format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkType {
    Ethernet = 1,
    Ip = 101,
}

#[derive(Debug, Default)]
pub(super) struct Filter {
    host: Option<IpAddr>,
    port: Option<u16>,
    protocol: PacketProtocol,
}

impl Filter {
    pub(super) fn new(request: &PacketCaptureRequest) -> Result<Self, Status> {
        let invalid = |field: &str, kind: &str| Status::invalid_argument(format!("{field} is not {kind}"));
        Ok(Self {
            host: request.host.as_deref().map(str::parse).transpose().map_err(|_| invalid("host", "an IP address"))?,
            port: request.port.map(u16::try_from).transpose().map_err(|_| invalid("port", "a port number"))?,
            protocol: request.protocol.try_into().map_err(|_| invalid("protocol", "a known protocol"))?,
        })
    }

    pub(super) fn matches(&self, packet: &Summary) -> bool {
        self.host.is_none_or(|host| packet.hosts.is_some_and(|hosts| hosts.contains(&host)))
            && self.port.is_none_or(|port| packet.ports.is_some_and(|ports| ports.contains(&port)))
            && (self.protocol == PacketProtocol::Unspecified || self.protocol == packet.protocol)
    }
}

/// The fields of a packet that conditions refer to. Pairs are source and destination.
#[derive(Debug, Default)]
pub(super) struct Summary {
    protocol: PacketProtocol,
    hosts: Option<[IpAddr; 2]>,
    ports: Option<[u16; 2]>,
}

impl Summary {
    /// Summarizes a packet. A malformed packet, or one that is neither IP nor ARP, gets an empty summary that meets no
    /// condition.
    pub(super) fn of(link_type: LinkType, packet: &[u8]) -> Self {
        let summary = match link_type {
            LinkType::Ethernet => ethernet(packet),
            LinkType::Ip => ip(packet),
        };
        summary.unwrap_or_default()
    }

    /// Returns true for a TCP segment from or to this endpoint.
    pub(super) fn is_tcp_of(&self, endpoint: SocketAddr) -> bool {
        let (PacketProtocol::Tcp, Some(hosts), Some(ports)) = (self.protocol, self.hosts, self.ports) else {
            return false;
        };
        hosts.into_iter().zip(ports).any(|end| end == (endpoint.ip(), endpoint.port()))
    }
}

fn ethernet(frame: &[u8]) -> Option<Summary> {
    // Skip the two MAC addresses, so that `rest` starts at the EtherType.
    let mut rest = frame.get(12..)?;
    loop {
        let payload = rest.get(2..)?;
        match u16_at(rest, 0)? {
            // Skip the remaining two bytes of a VLAN tag.
            ETHERTYPE_802_1Q | ETHERTYPE_802_1AD => rest = payload.get(2..)?,
            ETHERTYPE_IPV4 | ETHERTYPE_IPV6 => return ip(payload),
            ETHERTYPE_ARP => {
                // These are the offsets of the sender's and the target's IP addresses.
                let hosts = [address::<4>(payload, 14)?, address::<4>(payload, 24)?];
                return Some(Summary { protocol: PacketProtocol::Arp, hosts: Some(hosts), ports: None });
            }
            _ => return None,
        }
    }
}

fn ip(packet: &[u8]) -> Option<Summary> {
    let version = packet.first()? >> 4;
    match version {
        4 => {
            // RFC 791: the header length is in byte 0 and counts 4-byte words, the fragment offset is in the low 13
            // bits at byte 6, the protocol is at byte 9, and the addresses are at bytes 12 and 16.
            let is_first_fragment = u16_at(packet, 6)? & 0x1fff == 0;
            let hosts = [address::<4>(packet, 12)?, address::<4>(packet, 16)?];
            let header_length = usize::from(packet[0] & 0xf) * 4;
            // Only the first fragment contains the transport header.
            let transport_header = if is_first_fragment { packet.get(header_length..) } else { None };
            Some(transport(hosts, packet[9], transport_header))
        }
        6 => ipv6(packet),
        _ => None,
    }
}

fn ipv6(packet: &[u8]) -> Option<Summary> {
    // RFC 8200: the header has 40 bytes, with the next header's type at byte 6 and the addresses at bytes 8 and 24.
    let hosts = [address::<16>(packet, 8)?, address::<16>(packet, 24)?];
    let mut next = packet[6];
    let mut rest = &packet[40..];
    loop {
        let length = match next {
            // These headers give their length in units of 8 bytes, not counting the first unit.
            HOP_BY_HOP | ROUTING | DESTINATION_OPTIONS => (usize::from(*rest.get(1)?) + 1) * 8,
            // Only the first fragment has ports. Its offset, in the upper 13 bits at byte 2, is 0.
            FRAGMENT if u16_at(rest, 2)? >> 3 == 0 => 8,
            FRAGMENT => return Some(transport(hosts, rest[0], None)),
            _ => return Some(transport(hosts, next, Some(rest))),
        };
        // Each extension header starts with the type of the next header.
        next = rest[0];
        rest = rest.get(length..)?;
    }
}

/// Builds the summary of an IP packet. `header` is the transport header, or `None` if the packet does not contain it.
fn transport(hosts: [IpAddr; 2], protocol: u8, header: Option<&[u8]>) -> Summary {
    let ports = header.and_then(|header| Some([u16_at(header, 0)?, u16_at(header, 2)?]));
    let (protocol, ports) = match protocol {
        TCP => (PacketProtocol::Tcp, ports),
        UDP => (PacketProtocol::Udp, ports),
        ICMP | ICMPV6 => (PacketProtocol::Icmp, None),
        // A capture cannot select SCTP by protocol, but it can by port.
        SCTP => (PacketProtocol::Unspecified, ports),
        _ => (PacketProtocol::Unspecified, None),
    };
    Summary { protocol, hosts: Some(hosts), ports }
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn address<const N: usize>(bytes: &[u8], offset: usize) -> Option<IpAddr>
where
    IpAddr: From<[u8; N]>,
{
    Some(IpAddr::from(*bytes.get(offset..)?.first_chunk::<N>()?))
}

#[cfg(test)]
mod tests {
    use PacketProtocol::{Arp, Icmp, Tcp, Udp, Unspecified};

    use super::*;

    // EtherTypes in network byte order.
    const IPV4: [u8; 2] = ETHERTYPE_IPV4.to_be_bytes();
    const IPV6: [u8; 2] = ETHERTYPE_IPV6.to_be_bytes();
    const ARP: [u8; 2] = ETHERTYPE_ARP.to_be_bytes();
    /// Source port 1000 and destination port 53.
    const PORTS: [u8; 4] = [3, 232, 0, 53];

    /// Builds an Ethernet frame. `types` holds any VLAN tags and then the EtherType.
    fn frame(types: &[u8], payload: &[u8]) -> Vec<u8> {
        [&[0; 12], types, payload].concat()
    }

    /// Builds a packet from 10.0.0.1 to 10.0.0.2, with one word of options. `ip` describes the header's layout.
    fn v4(protocol: u8, fragment_offset: u8) -> Vec<u8> {
        [
            &[0x46, 0, 0, 0, 0, 0, 0x40, fragment_offset, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2, 1, 1, 1, 0][..],
            &PORTS,
        ]
        .concat()
    }

    /// Builds a packet from ::1 to ::2. `next` is the type of the first extension header, or else the protocol.
    fn v6(next: u8, extensions: &[u8]) -> Vec<u8> {
        [&[0x60, 0, 0, 0, 0, 0, next, 64][..], &1u128.to_be_bytes(), &2u128.to_be_bytes(), extensions, &PORTS].concat()
    }

    #[test]
    fn conditions_match_either_end_of_any_packet() {
        let arp = [&[0; 14][..], &[10, 0, 0, 1], &[0; 6], &[10, 0, 0, 2]].concat();
        // Each row has a packet, its protocol, one of its two addresses, and whether its ports can be read.
        for (packet, protocol, host, has_ports) in [
            (frame(&IPV4, &v4(TCP, 0)), Tcp, "10.0.0.1", true),
            // An 802.1ad tag for VLAN 7, an 802.1Q tag for VLAN 8, and then the EtherType of IPv4.
            (frame(&[0x88, 0xa8, 0, 7, 0x81, 0, 0, 8, 8, 0], &v4(UDP, 0)), Udp, "10.0.0.2", true),
            // A later fragment.
            (frame(&IPV4, &v4(UDP, 9)), Udp, "10.0.0.2", false),
            (frame(&IPV4, &v4(ICMP, 0)), Icmp, "10.0.0.1", false),
            (frame(&ARP, &arp), Arp, "10.0.0.2", false),
            (frame(&IPV6, &v6(TCP, &[])), Tcp, "::1", true),
            (frame(&IPV6, &v6(HOP_BY_HOP, &[ICMPV6, 0, 0, 0, 0, 0, 0, 0])), Icmp, "::2", false),
            // The first fragment: the header's fourth byte has only the flag "more fragments".
            (frame(&IPV6, &v6(FRAGMENT, &[UDP, 0, 0, 1, 0, 0, 0, 0])), Udp, "::2", true),
            // A later fragment: the same byte has the offset 1 in its upper five bits.
            (frame(&IPV6, &v6(FRAGMENT, &[UDP, 0, 0, 8, 0, 0, 0, 0])), Udp, "::2", false),
        ] {
            let summary = Summary::of(LinkType::Ethernet, &packet);
            // An empty host, `None` and `Unspecified` each mean that the filter has no such condition.
            let matches =
                |host: &str, port, protocol| Filter { host: host.parse().ok(), port, protocol }.matches(&summary);
            assert!(matches("", None, Unspecified) && matches(host, None, protocol), "{summary:?}");
            assert_eq!([1000, 53, 54].map(|port| matches(host, Some(port), protocol)), [has_ports, has_ports, false]);
            assert!(
                !matches("10.0.0.3", None, protocol) && !matches(host, None, if protocol == Tcp { Udp } else { Tcp })
            );
            // A truncated packet must not cause a panic.
            for length in 0..packet.len() {
                assert!(Filter::default().matches(&Summary::of(LinkType::Ethernet, &packet[..length])));
            }
        }
    }

    #[test]
    fn a_connection_is_recognized_by_address_and_port_together() {
        for (protocol, endpoint, expected) in [
            (TCP, "10.0.0.1:1000", true),
            (TCP, "10.0.0.2:53", true),
            (TCP, "10.0.0.1:53", false),
            (UDP, "10.0.0.2:53", false),
        ] {
            let summary = Summary::of(LinkType::Ip, &v4(protocol, 0));
            assert_eq!(summary.is_tcp_of(endpoint.parse().unwrap()), expected, "{endpoint}");
        }
    }

    #[test]
    fn fuzz_captured_packet() {
        let extensions = [FRAGMENT, 0, 0, 0, 0, 0, 0, 0, UDP, 0, 0, 1, 0, 0, 0, 0];
        let seeds = [frame(&[0x81, 0, 0, 8, 8, 0], &v4(TCP, 0)), frame(&IPV6, &v6(HOP_BY_HOP, &extensions))];
        fuzzing::check(10_000, &seeds, |packet| Summary::of(LinkType::Ethernet, packet).ports.is_some());
    }
}
