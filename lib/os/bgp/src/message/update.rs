//! Encodes BGP UPDATE messages, which announce and withdraw routes. Each message gets as many prefixes as fit.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::{LENGTH_MAX, UNICAST, UPDATE, frame, short_asn};
use crate::route::{Community, Family};

// The flags of a path attribute.
const OPTIONAL: u8 = 0x80;
const TRANSITIVE: u8 = 0x40;
const EXTENDED_LENGTH: u8 = 0x10;

// The flags and type of each attribute.
const ORIGIN: [u8; 2] = [TRANSITIVE, 1];
const AS_PATH: [u8; 2] = [TRANSITIVE, 2];
const NEXT_HOP: [u8; 2] = [TRANSITIVE, 3];
const LOCAL_PREF: [u8; 2] = [TRANSITIVE, 5];
const COMMUNITIES: [u8; 2] = [OPTIONAL | TRANSITIVE, 8];
const MP_REACH_NLRI: [u8; 2] = [OPTIONAL, 14];
const MP_UNREACH_NLRI: [u8; 2] = [OPTIONAL, 15];
const AS4_PATH: [u8; 2] = [OPTIONAL | TRANSITIVE, 17];
const LARGE_COMMUNITIES: [u8; 2] = [OPTIONAL | TRANSITIVE, 32];

/// The value of `ORIGIN` for routes that originate in our own AS.
const IGP: u8 = 0;
/// The type of an ordered segment of an AS path.
const AS_SEQUENCE: u8 = 2;
const DEFAULT_PREFERENCE: u32 = 100;

/// The space for prefixes and path attributes, after the header (19 bytes), the two length fields (4) and the fixed
/// part of `MP_REACH_NLRI` (25).
const MAX_CONTENT_BYTES: usize = LENGTH_MAX - 48;

/// Whether the peer is in our own AS (iBGP) or in another (eBGP). `asn` is our AS number, and `four_byte_as` is
/// true if the peer supports AS numbers of four bytes (RFC 6793).
#[derive(Clone, Copy)]
pub enum Path {
    Internal,
    External { asn: u32, four_byte_as: bool },
}

pub struct Attributes<'a> {
    pub path: Path,
    pub next_hop: IpAddr,
    pub communities: &'a [Community],
}

impl Attributes<'_> {
    /// Encodes the path attributes in the order of their types. An IPv6 next hop is left out, because it is sent
    /// together with the prefixes in `MP_REACH_NLRI`.
    fn encode(&self) -> Vec<u8> {
        // The AS path is one segment with one entry, our own AS number.
        let sequence = |asn: &[u8]| [&[AS_SEQUENCE, 1], asn].concat();
        let mut all = vec![(ORIGIN, vec![IGP])];
        match self.path {
            Path::Internal => all.extend([(AS_PATH, vec![]), (LOCAL_PREF, DEFAULT_PREFERENCE.to_be_bytes().to_vec())]),
            Path::External { asn, four_byte_as: true } => all.push((AS_PATH, sequence(&asn.to_be_bytes()))),
            Path::External { asn, four_byte_as: false } => {
                all.push((AS_PATH, sequence(&short_asn(asn))));
                // `AS_PATH` has only a placeholder for a number that exceeds two bytes, so send the real one too.
                if asn > u32::from(u16::MAX) {
                    all.push((AS4_PATH, sequence(&asn.to_be_bytes())));
                }
            }
        }
        if let IpAddr::V4(address) = self.next_hop {
            all.push((NEXT_HOP, address.octets().to_vec()));
        }
        let (mut standard, mut large) = (Vec::new(), Vec::new());
        // RFC 8092 forbids duplicates.
        for community in BTreeSet::from_iter(self.communities) {
            match *community {
                Community::Standard(a, b) => standard.extend([a, b].into_iter().flat_map(u16::to_be_bytes)),
                Community::Large(a, b, c) => large.extend([a, b, c].into_iter().flat_map(u32::to_be_bytes)),
            }
        }
        if !standard.is_empty() {
            all.push((COMMUNITIES, standard));
        }
        if !large.is_empty() {
            all.push((LARGE_COMMUNITIES, large));
        }
        all.sort_unstable_by_key(|([_, kind], _)| *kind);
        all.iter().flat_map(|(kind, value)| attribute(*kind, &[value])).collect()
    }
}

pub fn announce(
    output: &mut Vec<u8>,
    family: Family,
    attributes: &Attributes<'_>,
    prefixes: impl Iterator<Item = IpNet>,
) {
    let common = attributes.encode();
    pack(prefixes, MAX_CONTENT_BYTES - common.len(), |packed| match attributes.next_hop {
        IpAddr::V4(_) => update(output, &[], &common, packed),
        IpAddr::V6(address) => {
            // The family (two bytes), the SAFI, the next hop's length, the next hop, a reserved byte, and the
            // prefixes.
            let reach = attribute(MP_REACH_NLRI, &[&[0, family as u8, UNICAST, 16], &address.octets(), &[0], packed]);
            // `MP_REACH_NLRI` must be the first attribute (RFC 7606).
            update(output, &[], &[reach.as_slice(), &common].concat(), &[]);
        }
    });
}

pub fn withdraw(output: &mut Vec<u8>, family: Family, prefixes: impl Iterator<Item = IpNet>) {
    pack(prefixes, MAX_CONTENT_BYTES, |packed| withdrawal(output, family, packed));
}

/// Appends the End-of-RIB marker (RFC 4724), an empty withdrawal that tells the peer that it now has all our routes.
pub fn end_of_rib(output: &mut Vec<u8>, family: Family) {
    withdrawal(output, family, &[]);
}

fn withdrawal(output: &mut Vec<u8>, family: Family, packed: &[u8]) {
    match family {
        Family::IPv4 => update(output, packed, &[], &[]),
        Family::IPv6 => update(output, &[], &attribute(MP_UNREACH_NLRI, &[&[0, family as u8, UNICAST], packed]), &[]),
    }
}

fn update(output: &mut Vec<u8>, withdrawn: &[u8], attributes: &[u8], reachable: &[u8]) {
    let length = |part: &[u8]| (part.len() as u16).to_be_bytes();
    frame(output, UPDATE, &[&length(withdrawn), withdrawn, &length(attributes), attributes, reachable]);
}

/// Encodes one path attribute whose value consists of `parts`. The length takes two bytes only if it exceeds 255.
fn attribute([flags, kind]: [u8; 2], parts: &[&[u8]]) -> Vec<u8> {
    let value = parts.concat();
    let header = match (value.len() as u16).to_be_bytes() {
        [0, length] => vec![flags, kind, length],
        [high, low] => vec![flags | EXTENDED_LENGTH, kind, high, low],
    };
    [header, value].concat()
}

/// Encodes prefixes in batches of 1 to `max_bytes` bytes.
fn pack(prefixes: impl Iterator<Item = IpNet>, max_bytes: usize, mut emit: impl FnMut(&[u8])) {
    let mut packed = Vec::new();
    for prefix in prefixes {
        // A prefix is encoded as one byte with its length in bits, followed by only the bytes that those bits cover.
        let length = usize::from(prefix.prefix_len().div_ceil(8));
        if packed.len() + 1 + length > max_bytes {
            emit(&packed);
            packed.clear();
        }
        packed.push(prefix.prefix_len());
        match prefix.addr() {
            IpAddr::V4(address) => packed.extend_from_slice(&address.octets()[..length]),
            IpAddr::V6(address) => packed.extend_from_slice(&address.octets()[..length]),
        }
    }
    if !packed.is_empty() {
        emit(&packed);
    }
}
