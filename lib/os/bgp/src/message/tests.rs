//! Tests of the BGP wire format. Messages are written in hex, starting at the type byte. `framed` prepends the
//! marker and the length.
//!
//! `01 04 fde8 005a 0a090001` starts an OPEN with version 4, AS 65000, a hold time of 90 s and the router ID 10.9.0.1.
//! The length of the optional parameters and the parameters follow. `03` starts a NOTIFICATION, which continues with
//! the code, the subcode and the data.

use std::iter::{once, repeat_n};

use super::update::{Attributes, Path, announce, withdraw};
use super::*;
use crate::route::Community::{Large, Standard};
use crate::route::Family::{IPv4, IPv6};
use crate::tests::{framed, ip};

#[test]
fn malformed_messages_get_their_notification() {
    let header = |length: u16| [&MARKER[..], &length.to_be_bytes(), &[UPDATE]].concat();
    for (bytes, expected) in [
        // A wrong marker: Connection Not Synchronized.
        (vec![0; 19], "03 0101"),
        // Lengths just outside the range 19..=4096: Bad Message Length, with the length as data.
        (header(18), "03 0102 0012"),
        (header(4097), "03 0102 1001"),
        // A KEEPALIVE with a body: Bad Message Length (20).
        (framed("04 00"), "03 0102 0014"),
        // A truncated OPEN: Bad Message Length (20).
        (framed("01 04"), "03 0102 0014"),
        // An unknown message type: Bad Message Type, with the type as data.
        (framed("09"), "03 0103 09"),
        // BGP version 3: Unsupported Version Number, with the supported version as data.
        (framed("01 03 fde8 005a 0a090001 00"), "03 0201 0004"),
        // A parameter that does not hold capabilities: Unsupported Optional Parameter.
        (framed("01 04 fde8 005a 0a090001 02 0100"), "03 0204"),
        // A capability whose value is missing: OPEN Message Error without a subcode.
        (framed("01 04 fde8 005a 0a090001 04 0202 4104"), "03 0200"),
        // A four-byte AS number of only one byte: OPEN Message Error without a subcode.
        (framed("01 04 fde8 005a 0a090001 05 0203 410100"), "03 0200"),
    ] {
        let mut answer = Vec::new();
        take(&mut bytes.as_slice()).unwrap_err().encode(&mut answer);
        assert_eq!(answer, framed(expected), "{bytes:x?}");
    }
}

#[test]
fn capabilities_are_read_in_each_form() {
    // After the total length, each parameter and each capability in it has a type, a length and a value. Parameter 02
    // holds capabilities. Capability 01 is an address family (AFI and SAFI), and 41 is a four-byte AS number.
    for (parameters, asn, families) in [
        // Without capabilities, IPv4 is implied.
        ("00", 65000, vec![IPv4]),
        // IPv6 unicast, and an unknown capability.
        ("0a 0208 0104 00020001 9900", 65000, vec![IPv6]),
        // Two parameters: IPv4 with a SAFI other than unicast, and a four-byte AS number.
        ("10 0206 0104 00010080 0206 4104 00010000", 65536, vec![]),
        // A four-byte AS number in the long form of RFC 9072.
        ("ff ff 0009 02 0006 4104 00010000", 65536, vec![IPv4]),
    ] {
        let bytes = framed(&format!("01 04 fde8 005a 0a090001 {parameters}"));
        let Ok(Some(Message::Open(open))) = take(&mut bytes.as_slice()) else { panic!("{parameters}") };
        assert_eq!((open.asn, open.families), (asn, families));
    }
}

#[test]
fn path_attributes_depend_on_the_kind_of_peer() {
    let four_byte_peer = |asn| Path::External { asn, four_byte_as: true };
    let two_byte_peer = |asn| Path::External { asn, four_byte_as: false };
    // The expected text has the total length, and then one hex group for each attribute: flags, type, length and value.
    // The types are 01 ORIGIN, 02 AS_PATH, 03 NEXT_HOP, 05 LOCAL_PREF, 08 COMMUNITIES, 11 AS4_PATH and 20
    // LARGE_COMMUNITY.
    for (path, communities, expected) in [
        // An internal peer gets an empty AS_PATH and a LOCAL_PREF of 100.
        (Path::Internal, vec![], "0015 40010100 400200 4003040a090002 40050400000064"),
        // An external peer gets our AS number in AS_PATH.
        (four_byte_peer(65536), vec![], "0014 40010100 400206020100010000 4003040a090002"),
        // If our AS number does not fit in two bytes, AS_PATH has AS_TRANS (5ba0) and AS4_PATH has the real number.
        (two_byte_peer(65536), vec![], "001b 40010100 40020402015ba0 4003040a090002 c01106020100010000"),
        // A small AS number needs no AS4_PATH. The duplicate community is sent once.
        (
            two_byte_peer(7),
            vec![Large(1, 2, 3), Standard(65535, 0), Large(1, 2, 3)],
            "0028 40010100 40020402010007 4003040a090002 c00804ffff0000 c0200c000000010000000200000003",
        ),
    ] {
        let mut output = Vec::new();
        let attributes = Attributes { path, next_hop: ip("10.9.0.2"), communities: &communities };
        announce(&mut output, IPv4, &attributes, once("10.128.0.0/9".parse().unwrap()));
        // An UPDATE without withdrawals. `090a80` is the prefix 10.128.0.0/9.
        assert_eq!(output, framed(&format!("02 0000 {expected} 090a80")), "{expected}");
    }
}

#[test]
fn full_messages_are_not_too_long() {
    let communities: Vec<_> = (0..256).map(|n| Large(1, 2, n)).collect();
    let attributes = Attributes { path: Path::Internal, next_hop: ip("fd09::2"), communities: &communities };
    // `::/0` is encoded in a single byte, so it fills a message exactly up to the limit.
    let (mut output, prefixes) = (Vec::new(), repeat_n("::/0".parse().unwrap(), 5000));
    announce(&mut output, IPv6, &attributes, prefixes.clone());
    withdraw(&mut output, IPv6, prefixes);
    let mut rest = output.as_slice();
    // The communities take 3 KiB of each 4 KiB announcement, so the 5,000 prefixes need six messages. Withdrawals carry
    // no communities, and need two.
    assert_eq!(std::iter::from_fn(|| take(&mut rest).unwrap()).count(), 6 + 2);
    assert!(rest.is_empty());
}
