//! Tests of the BGP state machine. Messages are written in hex and separated by commas, and `framed` adds the headers.
//! The first byte is the type:
//!
//! - `01` OPEN: version, AS number (`fde8` is 65000), hold time, router ID, length of the parameters, parameters.
//! - `02` UPDATE: length of the withdrawn prefixes, those prefixes, length of the attributes, attributes, announced
//!   prefixes. The prefix `0801` is 1.0.0.0/8.
//! - `03` NOTIFICATION: code, subcode, data.
//! - `04` KEEPALIVE and `05` ROUTE-REFRESH.

use netlink::AddressEntry;

use super::*;
use crate::route::Community;
use crate::tests::{framed, ip, peer, routes};

/// The peer's OPEN, from AS 65000 with a hold time of 9 s and no capabilities, and its KEEPALIVE.
const HANDSHAKE: &str = "01 04 fde8 0009 0a090001 00, 04";
/// ORIGIN, an empty AS_PATH, NEXT_HOP 10.9.0.2 and LOCAL_PREF 100.
const ATTRIBUTES: &str = "40010100 400200 4003040a090002 40050400000064";

/// Starts a session from the address `local`, in AS 65000 with the router ID 10.9.0.2 (`0a090002`).
fn session(local: &str, now: Instant) -> Session {
    Session::new(&Peering { asn: 65000, router_id: [10, 9, 0, 2].into(), peer: peer("10.9.0.1") }, ip(local), now)
}

/// Returns a session that has completed the handshake. The handshake arrives byte by byte, to test reassembly.
fn established(now: Instant) -> Session {
    let mut session = session("10.9.0.2", now);
    for byte in framed(HANDSHAKE) {
        session.receive(&[byte], now).unwrap();
    }
    session.output.clear();
    session
}

/// Runs the session's timers, and takes the bytes that it wants to send.
fn sent(session: &mut Session, now: Instant) -> Vec<u8> {
    session.advance(now).unwrap();
    std::mem::take(&mut session.output)
}

#[test]
fn open_offers_ipv4_ipv6_and_graceful_restart() {
    // Each capability starts with its code and length: IPv4 and IPv6 (`0104`), route refresh (`0200`), extended next
    // hop (`0506`), graceful restart (`400a`) and the four-byte AS number (`4104`). Graceful restart has a time of 300
    // s (`012c`) and the forwarding bit (`80`) for both families. Its N bit (RFC 8538) is not set.
    let capabilities = "0104 00010001 0104 00020001 0200 0506 000100010002 400a 012c 00010180 00020180 4104 0000fde8";
    // The hold time is 180 s (`00b4`). `2a` is the length of the parameters, and `0228` starts 40 bytes of
    // capabilities.
    let expected = framed(&format!("01 04 fde8 00b4 0a090002 2a 0228 {capabilities}"));
    assert_eq!(session("fd09::2", Instant::now()).output, expected);
}

#[test]
fn bad_handshakes_fail() {
    for (messages, expected) in [
        ("01 04 0007 0009 0a090001 00", "the peer has AS 7, not 65000"),
        // A hold time must be zero or at least 3 s.
        ("01 04 fde8 0002 0a090001 00", "unacceptable hold time"),
        ("01 04 fde8 0009 00000000 00", "bad router ID"),
        // The peer has our own router ID.
        ("01 04 fde8 0009 0a090002 00", "bad router ID"),
        // A KEEPALIVE arrives before the OPEN.
        ("04", "unexpected message"),
        // An UPDATE arrives before the KEEPALIVE.
        ("01 04 fde8 0009 0a090001 00, 02 00000000", "unexpected message"),
        // The peer shuts down with a two-byte message, whose control character must be escaped.
        ("03 0602 02 411b", r#"administrative shutdown (6/2): "A\u{1b}""#),
    ] {
        let now = Instant::now();
        let error = session("10.9.0.2", now).receive(&framed(messages), now).unwrap_err().to_string();
        assert!(error.contains(expected), "{messages}: {error}");
    }
}

#[test]
fn timers_follow_the_shorter_hold_time() {
    let start = Instant::now();
    let at = |seconds| start + Duration::from_secs(seconds);
    // The handshake times out after 30 s.
    assert!(session("10.9.0.2", start).advance(at(30)).is_err());
    // A hold time of zero disables all timers.
    let mut timeless = session("10.9.0.2", start);
    timeless.receive(&framed(&HANDSHAKE.replace("0009", "0000")), start).unwrap();
    assert_eq!(timeless.advance(at(1000)).unwrap(), None);

    // With the peer's hold time of 9 s, keepalives are due every 3 s. The UPDATE at 5 s restarts the hold timer.
    let mut session = established(start);
    assert_eq!(session.advance(start).unwrap(), Some(at(3)));
    assert_eq!(sent(&mut session, at(3)), framed("04"));
    session.receive(&framed("02 00000000"), at(5)).unwrap();
    // `advance` returns the next deadline. The hold timer expires at 5 + 9 = 14 s, before the next keepalive is due.
    assert_eq!(session.advance(at(13)).unwrap(), Some(at(14)));
    assert_eq!(session.advance(at(14)).unwrap_err().notification(), Some(Notification::HOLD_TIMER_EXPIRED));
}

#[test]
fn only_differences_are_sent_and_end_of_rib_once() {
    let now = Instant::now();
    let mut session = established(now);
    // An UPDATE for 2.0.0.0/8 with the additional attribute COMMUNITIES (`c00804`) and the value 1:2.
    // The attributes are 21 bytes long (`0015`), and with this attribute 28 bytes (`001c`).
    let tagged = format!("02 0000 001c {ATTRIBUTES} c0080400010002 0802");
    // Each row has the new routing table, whether that table is complete, and the messages that must be sent.
    for (routes, is_complete, expected) in [
        // 1.2.3.4/8 is a duplicate of 1.0.0.0/8.
        (routes("2.0.0.0/8 1.0.0.0/8 1.2.3.4/8", &[]), false, format!("02 0000 0015 {ATTRIBUTES} 0801 0802")),
        // The table becomes complete. The End-of-RIB marker is an empty UPDATE.
        (routes("1.0.0.0/8 2.0.0.0/8", &[]), true, "02 0000 0000".to_owned()),
        // One route is withdrawn.
        (routes("2.0.0.0/8", &[]), true, "02 0002 0801 0000".to_owned()),
        // A new community is sent. The IPv6 route is not, because the peer has only enabled IPv4.
        (routes("2.0.0.0/8 fd00::/8", &[Community::Standard(1, 2)]), true, tagged.clone()),
    ] {
        session.set_table(Table::new(routes, is_complete));
        assert_eq!(sent(&mut session, now), framed(&expected), "{expected}");
    }
    let mut status = Status::new(&peer("10.9.0.1"));
    session.report(&mut status);
    assert_eq!((status.advertised, status.withheld.as_deref()), (1, Some("the peer has not enabled IPv6 routes")));
    // A ROUTE-REFRESH for IPv4 makes the session send its route again.
    session.receive(&framed("05 00010001"), now).unwrap();
    assert_eq!(sent(&mut session, now), framed(&tagged));
    // A shutdown withdraws the route, and then sends the NOTIFICATION for an administrative shutdown.
    session.shut_down();
    assert_eq!(session.output, framed("02 0002 0802 0000, 03 0602"));
}

#[test]
fn a_slow_peer_gets_only_the_first_and_the_latest_table() {
    let now = Instant::now();
    let mut session = established(now);
    // The table changes nine times while the first UPDATE is still unsent.
    for n in 1..=9 {
        session.set_table(Table::new(routes(&format!("{n}.0.0.0/8"), &[]), false));
        session.advance(now).unwrap();
    }
    assert_eq!(sent(&mut session, now), framed(&format!("02 0000 0015 {ATTRIBUTES} 0801")));
    assert_eq!(sent(&mut session, now), framed(&format!("02 0002 0801 0000, 02 0000 0015 {ATTRIBUTES} 0809")));
}

#[test]
fn the_next_hop_of_the_other_ip_family_is_on_the_same_interface() {
    // The addresses of the interfaces 1 and 2.
    let links = ["10.1.0.2/24 fe80::2/64 fd01::1/128 fd01::2/64", "10.2.0.2/32 fe80::2/64"];
    let mut all = Vec::new();
    for (interface, addresses) in (1..).zip(links) {
        for text in addresses.split(' ') {
            let global = !text.starts_with("fe80");
            all.push(AddressEntry { interface, address: text.parse().unwrap(), global, tentative: false });
        }
    }
    // Each row has the session's local address, its interface if the address is link-local (else 0), and the expected
    // address of the other family. fd01::1/128 is avoided, because a /128 may be a virtual IP.
    for (local, scope, other) in
        [("10.1.0.2", 0, Some("fd01::2")), ("10.2.0.2", 0, None), ("fe80::2", 2, Some("10.2.0.2"))]
    {
        assert_eq!(other_address(ip(local), scope, &all), other.map(ip), "{local}");
    }
}

#[test]
fn fuzz_messages() {
    let now = Instant::now();
    let mut full_session = Vec::new();
    Open { router_id: [10, 9, 0, 1].into(), ..session("fd09::1", now).ours }.encode(&mut full_session);
    full_session.extend(framed("04, 02 00000000, 05 00010001"));
    // The seeds are a session with all capabilities, an OPEN with extended parameters (RFC 9072), and a shutdown.
    let seeds = [full_session, framed("01 04 fde8 0009 0a090001 ffff0005 020002 0200"), framed("03 0602 02 4142")];
    fuzzing::check(10_000, &seeds, |input| {
        let mut session = session("fd09::2", now);
        session.set_table(Table::new(routes("1.0.0.0/8 fd00::/8", &[]), true));
        session.output.clear();
        let error = session.receive(input, now).err();
        sent(&mut session, now);
        sent(&mut session, now);
        assert!(session.input.len() < message::LENGTH_MAX);
        // An input counts as valid if it causes no error, or is a NOTIFICATION from the peer.
        error.is_none_or(|error| error.to_string().starts_with("received"))
    });
}
