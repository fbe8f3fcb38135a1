//! Tests against real routers of how configuration mistakes are reported, and how BFD detects a dead node.

use std::time::Duration;

use super::lab::{Lab, on_node};
use super::routers::Router::{self, Bird, Frr};
use super::{peer, routes};
use crate::{Bfd, Peer, State};

/// Drops all of the node's packets while the link keeps its carrier, as with a frozen machine. Incoming packets are
/// dropped too, or the node could see the router close the connection before its own BFD session times out.
const CUT: &str = "nft 'add table inet cut
    add chain inet cut arriving { type filter hook input priority 0; policy drop; }
    add chain inet cut leaving { type filter hook output priority 0; policy drop; }'";
const UNDO_CUT: &str = "nft delete table inet cut";

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn mistakes_are_named() {
    let right = Peer { password: Some("secret".into()), ..peer("10.9.0.1") };
    let mut lab = Lab::new(Bird, 65001, right.clone()).await;
    lab.start_speaker().await;
    lab.until_status("a session", |status| status.state == State::Established).await;
    // The reason that the router's operator gives for a shutdown must appear in the error.
    lab.on_router(r#"birdc 'disable node "for repairs"'"#).await;
    lab.until_error(r#"before that, received notification: administrative shutdown (6/2): "for repairs""#).await;
    lab.on_router("birdc enable node").await;
    // Each row has our own AS number, our settings for the peer, and the expected error. The router expects AS 65001.
    for (asn, peer, error) in [
        (65001, Peer { asn: 7, ..right.clone() }, "the peer has AS 65000, not 7"),
        (65001, Peer { password: Some("wrong".into()), ..right.clone() }, "the password is wrong"),
        (65002, right, "received notification: bad peer AS"),
    ] {
        lab.config.asn = asn;
        lab.config.peers[0] = peer;
        lab.speaker.configure(&lab.config).await;
        lab.until_error(error).await;
    }
}

/// Starts a router and a speaker that announces one route. BFD reports a failure after `multiplier` missed packets.
async fn lab_with_bfd(router: Router, multiplier: u8) -> Lab {
    let bfd = Some(Bfd { interval: Duration::from_millis(300), multiplier });
    let mut lab = Lab::new(router, 65001, Peer { bfd, ..peer("10.9.0.1") }).await;
    lab.start_speaker().await;
    let is_complete = true;
    lab.speaker.announce(routes("192.0.2.1/32", &[]), is_complete);
    lab
}

/// `until_routes(n)` waits until the router has `n` routes. `until_bfd(true)` waits until both sides report BFD as up.
#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn bfd_ends_a_silent_session_on_both_sides() {
    // With 15 intervals of 300 ms, a busy host does not make the session fail by itself.
    let lab = lab_with_bfd(Bird, 15).await;
    lab.until_routes(1).await;
    lab.until_bfd(true).await;
    on_node(CUT).await;
    lab.until_routes(0).await;
    lab.until_error("BFD down").await;
    on_node(UNDO_CUT).await;
    lab.until_routes(1).await;
}

/// Only BFD can withdraw the route before the wait times out, because the hold time of BGP is longer.
#[tokio::test]
#[ignore = "needs a quiet host, root and the BGP routers that cargo verify unpacks"]
async fn soak_bfd_withdraws_the_route_of_a_dead_node() {
    for router in [Frr, Bird] {
        let lab = lab_with_bfd(router, 3).await;
        for _ in 0..5 {
            lab.until_routes(1).await;
            lab.until_bfd(true).await;
            // The route must stay while the link works.
            assert!(
                tokio::time::timeout(Duration::from_secs(3), lab.until_routes(0)).await.is_err(),
                "the route flaps"
            );
            on_node(CUT).await;
            tokio::time::timeout(Duration::from_secs(10), lab.until_routes(0))
                .await
                .expect("the route was not withdrawn");
            lab.until_bfd(false).await;
            on_node(UNDO_CUT).await;
        }
    }
}
