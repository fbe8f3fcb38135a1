//! Tests of BFD (RFC 5880). Each side identifies a session by a number of its own, called the discriminator.
//!
//! The second argument of `Session::new` is our discriminator. The second argument of `Session::advance` is the random
//! value for the jitter, between 0 and 1.

use super::packet::{DEMAND, FINAL, POLL};
use super::*;
use crate::status::BfdState::{AdminDown, Down, Init, Up};
use crate::tests::lab::{new_namespace, on_node};
use crate::tests::{hex, ip};

const CONFIG: Bfd = Bfd { interval: Duration::from_millis(300), multiplier: 3 };
/// A packet with the state `Up`, the diagnostic "detection time expired" and a multiplier of 5, from discriminator 9
/// (the peer) to 1 (us). The peer wants to send every 100 ms and to receive every 400 ms. We therefore declare it dead
/// after 1500 ms of silence: 5 times our interval of 300 ms, which is slower than the peer's 100 ms.
const PACKET: &str = "21c00518 00000009 00000001 000186a0 00061a80 00000000";

fn packet(state: BfdState, flags: u8) -> Packet {
    Packet { state, flags, ..Packet::decode(&hex(PACKET)).unwrap() }
}

#[test]
fn invalid_packets_are_discarded() {
    assert_eq!(packet(Up, 0).encode(), hex(PACKET));
    assert_eq!(Packet::decode(&hex(PACKET)[..23]), None);
    // Each row overwrites the byte at one offset.
    for (at, value) in [
        (0, 0x40), // Version 2.
        (1, 0xc4), // The authentication flag.
        (1, 0xc1), // The multipoint flag.
        (2, 0),    // A multiplier of 0.
        (3, 23),   // A length that is too short.
        (3, 25),   // A length that is too long.
        (7, 0),    // The sender's discriminator is 0.
        (11, 0),   // The receiver's discriminator is 0, although the state is `Up`.
    ] {
        let mut bytes = hex(PACKET);
        bytes[at] = value;
        assert_eq!(Packet::decode(&bytes), None, "byte {at}: {value}");
    }
}

#[test]
fn states_follow_the_peer() {
    let now = Instant::now();
    // Each row has the states that the peer sends, our resulting state, and the expected values of `has_failed` before
    // and after the peer goes silent. A session fails only if it is `Up` and either side times out. The peer's `Down`
    // reports such a timeout, because `PACKET` has the diagnostic "detection time expired".
    for (heard, state, [failed_before, failed_after]) in [
        (vec![], Down, [false, false]),
        (vec![Up], Down, [false, false]),
        (vec![Down, Down], Init, [false, false]),
        (vec![Down, AdminDown], Down, [false, false]),
        (vec![Down, Init], Up, [false, true]),
        (vec![Down, Up], Up, [false, true]),
        (vec![Init, Down], Down, [true, true]),
        (vec![Init, AdminDown], Down, [false, false]),
    ] {
        let mut session = Session::new(CONFIG, 1, now);
        for peer_state in &heard {
            assert_eq!(session.receive(packet(*peer_state, 0), now), None);
        }
        // A packet for another session changes nothing.
        session.receive(Packet { your_discriminator: 2, ..packet(Down, 0) }, now);
        assert_eq!((session.state, session.has_failed), (state, failed_before), "{heard:?}");
        let last = session.advance(now + Duration::from_millis(1500), 0.0).unwrap();
        assert_eq!((last.state, last.your_discriminator, session.has_failed), (Down, 0, failed_after), "{heard:?}");
    }
}

#[test]
fn a_restart_of_either_side_is_no_failure() {
    let now = Instant::now();
    // We have restarted with the discriminator 2, and the peer still addresses the old session 1.
    let answer = Session::new(CONFIG, 2, now).receive(packet(Up, 0), now).unwrap();
    assert_eq!((answer.state, answer.my_discriminator, answer.your_discriminator), (AdminDown, 1, 9));
    let mut session = Session::new(CONFIG, 1, now);
    session.receive(packet(Init, 0), now);
    // The peer has restarted, and no longer knows our discriminator. The diagnostic 0 says that it saw no timeout.
    session.receive(Packet { diagnostic: 0, your_discriminator: 0, ..packet(Down, 0) }, now);
    assert_eq!((session.state, session.has_failed), (Down, false));
}

#[test]
fn no_packet_follows_at_once_after_admin_down_for_an_old_session() {
    let now = Instant::now();
    let mut session = Session::new(CONFIG, 2, now);
    // The peer still addresses the old session 1, so we answer with `AdminDown`. To let the peer act on that answer,
    // we then stay silent for a quarter of the 1 s interval.
    session.receive(packet(Up, 0), now).unwrap();
    assert_eq!(session.advance(now, 0.0), None);
    assert_eq!(session.advance(now + Duration::from_millis(250), 0.0).unwrap().state, Down);
}

#[test]
fn intervals_are_negotiated() {
    let start = Instant::now();
    let at = |millis| start + Duration::from_millis(millis);
    let mut session = Session::new(CONFIG, 1, start);
    // While the session is down, we send only once per second.
    assert_eq!(session.advance(start, 0.0).unwrap().desired_tx, Duration::from_secs(1));
    // With the random value 0, the next packet is due after 75 % of the interval.
    assert_eq!(session.deadline(), Some(at(750)));
    // We answer the peer's POLL with FINAL. The session is now up, so we ask for our faster interval with a POLL.
    assert_eq!(session.receive(packet(Init, POLL), start).unwrap().flags, FINAL);
    let first = session.advance(start, 0.0).unwrap();
    assert_eq!((first.flags, first.desired_tx), (POLL, CONFIG.interval));
    session.receive(packet(Up, FINAL), start);
    // The interval is now the peer's 400 ms, of which 75 % are 300 ms.
    assert_eq!(session.advance(at(299), 0.0), None);
    assert_eq!(session.advance(at(301), 0.0).unwrap().flags, 0);
    // Both packets ask us to stop sending, so the only deadline left is the peer's timeout. The packets arrive at 400
    // ms and the detection time is 1500 ms, so the peer times out at 1900 ms.
    for silencer in [packet(Up, DEMAND), Packet { required_rx: Duration::ZERO, ..packet(Up, 0) }] {
        session.receive(silencer, at(400));
        assert_eq!(session.deadline(), Some(at(1900)));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn each_session_hears_only_its_peer_and_only_from_one_hop() {
    new_namespace();
    on_node("ip link set lo up; for n in 1 2 3; do ip address add fd00::$n dev lo nodad; done").await;
    for prefix in ["127.0.0.", "fd00::"] {
        let address = |host: u8| SocketAddr::new(ip(&format!("{prefix}{host}")), PORT);
        // We are host 1, and have one session with each of the peers 2 and 3.
        let sessions = [2, 3].map(|host| (host, Sockets::open(address(1), address(host)).unwrap()));
        for (host, ours) in &sessions {
            // This packet has the default TTL instead of 255, so it looks routed and must be dropped.
            UdpSocket::bind((address(*host).ip(), 0)).unwrap().send_to(&hex(PACKET), address(1)).unwrap();
            // The multiplier marks which peer has sent the packet.
            let wanted = Packet { multiplier: *host, ..packet(Up, 0) };
            Sockets::open(address(*host), address(1)).unwrap().send(wanted);
            // Wait up to 30 s for the packet to arrive.
            nix::poll::poll(&mut [PollFd::new(ours.receiver.as_fd(), PollFlags::POLLIN)], 30_000_u16).unwrap();
            assert_eq!(Vec::from_iter(ours.receive_pending()), [wanted]);
        }
    }
}

#[test]
fn fuzz_packets() {
    let seed = [packet(Down, 0), packet(Up, POLL), packet(Up, FINAL)].map(|packet| packet.encode()).concat();
    fuzzing::check(10_000, &[seed], |input| {
        let mut now = Instant::now();
        let mut session = Session::new(CONFIG, 1, now);
        // A control packet has 24 bytes.
        for packet in input.chunks(24).filter_map(Packet::decode) {
            assert_eq!(Packet::decode(&packet.encode()), Some(packet));
            session.receive(packet, now);
            session.advance(now, 0.5);
            let next = session.deadline().unwrap();
            assert!(next > now, "a deadline that is not in the future would cause a busy loop");
            now = next;
        }
        session.state == Up
    });
}
