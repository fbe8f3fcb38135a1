//! The BGP OPEN message, with which each side starts a session and lists its capabilities (RFC 4271, RFC 5492).

use std::net::Ipv4Addr;

use super::{Notification, OPEN, UNICAST, frame, short_asn};
use crate::route::Family;

const VERSION: u8 = 4;
/// The type of the optional parameter that holds capabilities.
const CAPABILITIES: u8 = 2;

// The capability codes.
const MULTIPROTOCOL: u8 = 1;
const ROUTE_REFRESH: u8 = 2;
const EXTENDED_NEXT_HOP: u8 = 5;
const GRACEFUL_RESTART: u8 = 64;
const FOUR_BYTE_AS: u8 = 65;

/// An entry of the extended next hop capability: the routes' family, their SAFI and the next hop's family, in two bytes
/// each.
const IPV4_OVER_IPV6: [u8; 6] = [0, Family::IPv4 as u8, 0, UNICAST, 0, Family::IPv6 as u8];
/// The restart time is the low 12 bits of its field. The high 4 bits are the restart flags.
const RESTART_TIME_MAX: u16 = 0xfff;
/// The graceful restart flag which says that a family's traffic is still forwarded during the restart.
const FORWARDING_PRESERVED: u8 = 0x80;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Open {
    pub asn: u32,
    /// In seconds.
    pub hold_time: u16,
    pub router_id: Ipv4Addr,
    pub families: Vec<Family>,
    /// The sender supports AS numbers of four bytes (RFC 6793).
    pub four_byte_as: bool,
    /// IPv4 routes may have an IPv6 next hop (RFC 8950).
    pub extended_next_hop: bool,
    /// The graceful restart time in seconds, or `None` without that capability.
    pub restart_time: Option<u16>,
}

impl Open {
    pub fn encode(&self, output: &mut Vec<u8>) {
        let mut capabilities = Vec::new();
        let mut offer = |code: u8, value: &[u8]| capabilities.extend([&[code, value.len() as u8], value].concat());
        for &family in &self.families {
            // The family in two bytes, a reserved byte, and the subsequent address family identifier (SAFI).
            offer(MULTIPROTOCOL, &[0, family as u8, 0, UNICAST]);
        }
        offer(ROUTE_REFRESH, &[]);
        if self.extended_next_hop {
            offer(EXTENDED_NEXT_HOP, &IPV4_OVER_IPV6);
        }
        if let Some(time) = self.restart_time {
            // Neither restart flag is set. With the Notification flag (N), an FRR router would keep the routes of a
            // dead node. The Restart State flag (R) asks the peer not to wait for our End-of-RIB marker. R only serves
            // to avoid a deadlock that cannot happen here, because we never wait for the peer's routes.
            let mut value = time.min(RESTART_TIME_MAX).to_be_bytes().to_vec();
            value.extend(self.families.iter().flat_map(|&family| [0, family as u8, UNICAST, FORWARDING_PRESERVED]));
            offer(GRACEFUL_RESTART, &value);
        }
        if self.four_byte_as {
            offer(FOUR_BYTE_AS, &self.asn.to_be_bytes());
        }
        // The length of all optional parameters, followed by the type and length of the only parameter.
        let lengths = [capabilities.len() as u8 + 2, CAPABILITIES, capabilities.len() as u8];
        let (asn, hold_time) = (short_asn(self.asn), self.hold_time.to_be_bytes());
        frame(output, OPEN, &[&[VERSION], &asn, &hold_time, &self.router_id.octets(), &lengths, &capabilities]);
    }

    pub fn decode(body: &[u8]) -> Result<Self, Notification> {
        // `a` to `d` are the bytes of the router ID.
        let &[VERSION, asn_high, asn_low, hold_high, hold_low, a, b, c, d, ref parameters @ ..] = body else {
            return Err(Notification::BAD_VERSION.with(&[0, VERSION]));
        };
        let capabilities = capabilities(parameters)?;
        let values = |wanted: u8| capabilities.iter().filter(move |(code, _)| *code == wanted).map(|(_, value)| *value);
        // A peer without any multiprotocol capability supports only IPv4.
        let is_offered = |family: &Family| {
            if values(MULTIPROTOCOL).next().is_none() {
                return *family == Family::IPv4;
            }
            values(MULTIPROTOCOL).any(|value| matches!(value, [0, afi, _, UNICAST] if *afi == *family as u8))
        };
        let long_asn = values(FOUR_BYTE_AS).next().map(<[u8; 4]>::try_from).transpose();
        let long_asn = long_asn.map_err(|_| Notification::MALFORMED_OPEN)?;
        let restart = values(GRACEFUL_RESTART).find_map(|value| value.first_chunk::<2>());
        Ok(Open {
            asn: u32::from_be_bytes(long_asn.unwrap_or([0, 0, asn_high, asn_low])),
            hold_time: u16::from_be_bytes([hold_high, hold_low]),
            router_id: Ipv4Addr::new(a, b, c, d),
            families: Family::ALL.into_iter().filter(is_offered).collect(),
            four_byte_as: long_asn.is_some(),
            extended_next_hop: values(EXTENDED_NEXT_HOP).any(|value| value.as_chunks().0.contains(&IPV4_OVER_IPV6)),
            restart_time: restart.map(|bytes| u16::from_be_bytes(*bytes) & RESTART_TIME_MAX),
        })
    }
}

/// Returns the code and value of each capability.
fn capabilities(input: &[u8]) -> Result<Vec<(u8, &[u8])>, Notification> {
    let (width, mut input) = match input {
        // In the long form of RFC 9072, a nonzero byte and the marker 255 announce lengths of two bytes.
        [1..=255, 255, rest @ ..] => (2, rest),
        _ => (1, input),
    };
    let mut parameters = take_value(&mut input, width)?;
    let mut found = Vec::new();
    while let Some(&kind) = parameters.split_off_first() {
        if kind != CAPABILITIES {
            return Err(Notification::BAD_PARAMETER);
        }
        let mut list = take_value(&mut parameters, width)?;
        while let Some(&code) = list.split_off_first() {
            found.push((code, take_value(&mut list, 1)?));
        }
    }
    if input.is_empty() { Ok(found) } else { Err(Notification::MALFORMED_OPEN) }
}

/// Removes a big-endian length field of `width` bytes and the following value from `input`, and returns the value.
fn take_value<'a>(input: &mut &'a [u8], width: usize) -> Result<&'a [u8], Notification> {
    let length = input.split_off(..width).ok_or(Notification::MALFORMED_OPEN)?;
    let length = length.iter().fold(0, |sum, byte| sum * 256 + usize::from(*byte));
    input.split_off(..length).ok_or(Notification::MALFORMED_OPEN)
}
