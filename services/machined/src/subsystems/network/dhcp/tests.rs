//! Tests of the DHCP client's state machine. The clock counts milliseconds, while a lease's times are in seconds.

use super::{Action, Client, Event, Incoming, Lease, Outgoing};

/// Returns a lease of 1000 s.
/// From `t1` the client renews it with its server, and from `t2` with any server (rebinding).
fn lease(address: &str) -> Lease {
    Lease {
        address: address.parse().unwrap(),
        server: vec![10, 0, 2, 2],
        t1: 500,
        t2: 875,
        lifetime: 1000,
        ..Lease::default()
    }
}

/// Returns a client that has bound 10.0.2.15/24 at 20 ms. The lease's deadlines count from that time.
fn bound() -> Client {
    let (mut client, _) = Client::start(0);
    client.step(Event::Received(Incoming::Offer(lease("10.0.2.15/24"))), 10);
    client.step(Event::Received(Incoming::Ack(lease("10.0.2.15/24"))), 15);
    let actions = client.step(Event::Probed { is_in_use: false }, 20);
    assert_eq!(actions, [Action::Configure(Box::new(lease("10.0.2.15/24")))]);
    assert_eq!(client.deadline(), 20 + 500_000);
    client
}

#[test]
fn discover_retries_with_backoff() {
    let (mut client, actions) = Client::start(0);
    assert_eq!(actions, [Action::Send(Outgoing::Discover)]);
    let mut now = 0;
    for pause in [1000, 2000, 4000, 8000, 16000, 16000] {
        assert_eq!(client.deadline(), now + pause);
        now = client.deadline();
        assert_eq!(client.step(Event::Timer, now), [Action::Send(Outgoing::Discover)]);
    }
}

#[test]
fn request_retries_are_bounded() {
    let (mut client, _) = Client::start(0);
    let select = Action::Send(Outgoing::Select { address: "10.0.2.15".parse().unwrap(), server: vec![10, 0, 2, 2] });
    assert_eq!(client.step(Event::Received(Incoming::Offer(lease("10.0.2.15/24"))), 5), vec![select.clone()]);
    // A second server's offer changes nothing.
    assert_eq!(client.step(Event::Received(Incoming::Offer(lease("10.0.9.9/24"))), 6), []);
    // The request is repeated three times, and then the client starts over.
    for _ in 0..3 {
        assert_eq!(client.step(Event::Timer, client.deadline()), vec![select.clone()]);
    }
    assert_eq!(client.step(Event::Timer, client.deadline()), [Action::Send(Outgoing::Discover)]);
}

#[test]
fn lease_renews_then_rebinds_then_expires() {
    let mut client = bound();
    let address = "10.0.2.15".parse().unwrap();
    let renew = Action::Send(Outgoing::Extend { address, server: Some(vec![10, 0, 2, 2]) });
    let rebind = Action::Send(Outgoing::Extend { address, server: None });
    assert_eq!(client.step(Event::Timer, client.deadline()), vec![renew.clone()]);
    // The retransmission is due halfway between t1 (500 s) and t2 (875 s).
    assert_eq!(client.deadline(), 20 + 687_500);
    // No server answers. Collect the actions until the client starts over.
    let mut seen = Vec::new();
    while seen.last() != Some(&Action::Send(Outgoing::Discover)) {
        let now = client.deadline();
        seen.extend(client.step(Event::Timer, now));
        assert!(seen.len() < 20);
    }
    // The last two actions are the removal of the address and the new discovery.
    let lost = seen.len() - 2;
    assert_eq!(seen[lost], Action::Deconfigure(Box::new(lease("10.0.2.15/24"))));
    // Before those two, the client first sends only renewals, and then only rebinding requests.
    let first_rebind = seen.iter().position(|a| *a == rebind).unwrap();
    assert!(
        seen[..first_rebind].iter().all(|a| *a == renew) && seen[first_rebind..lost].iter().all(|a| *a == rebind),
        "{seen:?}"
    );
    // Deconfigured exactly at expiry; discovery is retransmitted a second later.
    assert_eq!(client.deadline(), 20 + 1_000_000 + 1000);
}

#[test]
fn renewal_keeps_or_changes_address() {
    // In the first renewal, the server confirms the address.
    let mut client = bound();
    let at = client.deadline();
    client.step(Event::Timer, at);
    assert_eq!(
        client.step(Event::Received(Incoming::Ack(lease("10.0.2.15/24"))), at + 5),
        [Action::Configure(Box::new(lease("10.0.2.15/24")))]
    );
    assert_eq!(client.deadline(), at + 5 + 500_000);
    // In the second renewal, the server assigns another address, which is probed for conflicts before use.
    let at = client.deadline();
    client.step(Event::Timer, at);
    let new = lease("10.0.2.99/24");
    assert_eq!(
        client.step(Event::Received(Incoming::Ack(new.clone())), at + 5),
        [Action::Deconfigure(Box::new(lease("10.0.2.15/24"))), Action::Probe(new.address.addr())]
    );
    assert_eq!(client.step(Event::Probed { is_in_use: false }, at + 9), [Action::Configure(Box::new(new.clone()))]);
    // The server rejects the third renewal.
    let at = client.deadline();
    client.step(Event::Timer, at);
    assert_eq!(
        client.step(Event::Received(Incoming::Nak), at + 5),
        [Action::Deconfigure(Box::new(new)), Action::Send(Outgoing::Discover)]
    );
}

#[test]
fn a_resumed_lease_stays_unless_it_has_expired_or_a_server_objects() {
    for address in ["10.0.2.15/24", "fd00::5/128"] {
        let held = lease(address);
        let confirm = [Action::Send(Outgoing::Confirm { address: held.address.addr() })];
        let lost = [Action::Deconfigure(Box::new(held.clone())), Action::Send(Outgoing::Discover)];
        // The lease was acquired at time 0. It is still valid at 100 s, and has expired at 1000 s.
        let resumed = || Client::resume(held.clone(), 0, 100_000);
        let (_, actions_while_valid) = resumed();
        assert_eq!(actions_while_valid, confirm);
        let (_, actions_after_expiry) = Client::resume(held.clone(), 0, 1_000_000);
        assert_eq!(actions_after_expiry, lost);
        let (mut rejected, _) = resumed();
        assert_eq!(rejected.step(Event::Received(Incoming::Nak), 100_001), lost);
        let (mut acknowledged, _) = resumed();
        let renewed = acknowledged.step(Event::Received(Incoming::Ack(held.clone())), 100_001);
        assert_eq!(renewed, [Action::Configure(Box::new(held.clone()))]);
        // If no server answers, the client asks three more times, and then keeps the lease.
        let (mut unanswered, _) = resumed();
        for _ in 0..3 {
            assert_eq!(unanswered.step(Event::Timer, unanswered.deadline()), confirm);
        }
        assert_eq!(unanswered.step(Event::Timer, unanswered.deadline()), []);
        assert_eq!(unanswered.deadline(), 500_000, "the renewal is due as before");
    }
}

/// Feeds an offer to a client that is discovering, and then `answer` as the reply to the client's request.
fn answered(client: &mut Client, answer: Incoming, now: u64) -> Vec<Action> {
    client.step(Event::Received(Incoming::Offer(lease("10.0.2.15/24"))), now);
    client.step(Event::Received(answer), now)
}

#[test]
fn rejections_back_off() {
    let (mut client, discover) = Client::start(0);
    // After the first rejection, the client starts over at once. After each further rejection, it waits first.
    assert_eq!(answered(&mut client, Incoming::Nak, 0), discover);
    let mut now = 0;
    for seconds in [1, 2, 4, 8, 16, 32, 64, 64] {
        assert_eq!(answered(&mut client, Incoming::Nak, now), []);
        assert_eq!(
            client.step(Event::Received(Incoming::Offer(lease("10.0.2.15/24"))), now),
            [],
            "a waiting client must ignore offers"
        );
        now += seconds * 1000;
        assert_eq!(client.deadline(), now);
        assert_eq!(client.step(Event::Timer, now), discover);
    }
}

#[test]
fn an_address_in_use_is_declined() {
    let (mut client, discover) = Client::start(0);
    let address = "10.0.2.15".parse().unwrap();
    assert_eq!(answered(&mut client, Incoming::Ack(lease("10.0.2.15/24")), 0), [Action::Probe(address)]);
    let decline = Action::Send(Outgoing::Decline { address, server: vec![10, 0, 2, 2] });
    assert_eq!(client.step(Event::Probed { is_in_use: true }, 0), [decline]);
    // RFC 2131 demands a wait of ten seconds after declining an address.
    assert_eq!(client.deadline(), 10_000);
    assert_eq!(client.step(Event::Timer, 10_000), discover);
}

#[test]
fn very_short_lease_times_are_raised() {
    // `expected` is the corrected (t1, t2, lifetime). The lifetime is raised to at least 4 s. A time below 2 s is
    // replaced by its default: half of the lifetime for t1, and the lifetime less an eighth (rounded down) for t2.
    for (t1, t2, lifetime, expected) in [(0, 0, 1, (2, 4, 4)), (1, 1, 800, (400, 700, 800)), (1, 2, 3, (2, 2, 4))] {
        assert_eq!(super::timers(Some(t1), Some(t2), lifetime), expected);
    }
}
