//! Tests a speaker's whole life cycle (announcing, restarting, crashing, shutting down) against FRR, BIRD and OpenBGPD.

use std::time::Duration;

use super::lab::{Lab, on_node};
use super::routers::Router::{self, Bird, Frr, OpenBgpd};
use super::{peer, routes};
use crate::{Bfd, Community, Peer, Stop};

/// The speaker's AS number for iBGP, which equals the router's.
const INTERNAL: u32 = 65000;
/// The speaker's AS number for eBGP. It needs four bytes.
const EXTERNAL: u32 = 4_200_000_001;
/// The node's configured addresses, as next hops for IPv4 and IPv6.
const NUMBERED: [&str; 2] = ["10.9.0.2", "fd09::2"];
/// The node's link-local address, which an unnumbered peer uses as the next hop for both families.
const LINK_LOCAL: [&str; 2] = ["fe80::ff:fe00:2"; 2];
/// Values for the last argument of `announce`. Only a complete set of routes makes the router drop the routes that it
/// has kept from before a restart.
const COMPLETE: bool = true;
const INCOMPLETE: bool = false;
/// Values for the argument of `until_bfd`.
const UP: bool = true;
const DOWN: bool = false;

/// Takes a speaker with the AS number `asn` through announcing, restarting, crashing and shutting down. `remote` is the
/// router's address or, for an unnumbered peer, the link to it. `next_hops` are the next hops that the router should
/// use for IPv4 and IPv6.
async fn run_life_cycle(router: Router, asn: u32, remote: &str, next_hops: [&str; 2]) {
    // The multiplier is so high that BFD does not fail on an overloaded host.
    let tolerant_bfd = Bfd { interval: Duration::from_millis(300), multiplier: 250 };
    let bfd = if router == OpenBgpd { None } else { Some(tolerant_bfd) };
    let mut lab = Lab::new(router, asn, Peer { bfd, password: Some("secret".into()), ..peer(remote) }).await;
    lab.start_speaker().await;
    let communities = [Community::Standard(64512, 7), Community::Large(EXTERNAL, 8, 9)];
    lab.speaker.announce(routes("192.0.2.1/32 2001:db8::/60", &communities), COMPLETE);
    let expected = [format!("192.0.2.1 via {}", next_hops[0]), format!("2001:db8::/60 via {}", next_hops[1])];
    lab.until("the first routes", async || lab.routes().await == expected).await;
    // FRR replaces its first BFD session, and may reset the connection when it does.
    lab.until_bfd(UP).await;
    let has_communities = async || {
        let [show_routes, _, _] = router.queries();
        // The routers separate the parts of a community in different ways.
        let shown = lab.on_router(show_routes).await.replace(", ", ":").replace(',', ":");
        shown.contains("64512:7") && shown.contains("4200000001:8:9")
    };
    lab.until("the communities", has_communities).await;
    lab.until_routes(2).await;
    lab.until_status("the count", |status| status.advertised == 2 && status.graceful_restart).await;

    // During a graceful restart, the router keeps the 2 old routes in addition to the 1 new route. Once the speaker
    // declares its routes complete, only the new route remains.
    lab.speaker.stop(Stop::Restart).await;
    lab.until_bfd(DOWN).await;
    lab.start_speaker().await;
    lab.speaker.announce(routes("192.0.2.2/32", &[]), INCOMPLETE);
    lab.until_bfd(UP).await;
    lab.until_routes(3).await;
    lab.speaker.announce(routes("192.0.2.2/32", &[]), COMPLETE);
    lab.until_routes(1).await;

    // A crash also keeps the old routes, if it is shorter than BFD's detection time. Replacing the speaker
    // without stopping it simulates the crash. The router then has 1 old and 1 new route.
    if bfd.is_some() {
        lab.start_speaker().await;
        lab.speaker.announce(routes("192.0.2.3/32", &[]), INCOMPLETE);
        lab.until_bfd(UP).await;
        lab.until_routes(2).await;
    }

    // Announce more than fits into one UPDATE message, and then withdraw most of it. The routes are made large with
    // communities instead of being numerous, because a busy kernel can take a minute to install thousands of routes.
    let communities: Vec<_> = (0..256).map(|n| Community::Large(1, 2, n)).collect();
    let many = (0..60).map(|n| format!("10.50.0.{n}/32 2001:db8:1::{n}/128"));
    let many: Vec<_> = many.flat_map(|pair| routes(&pair, &communities)).collect();
    // `many` has 120 routes, 60 of each family. The second announcement withdraws all but the first 4.
    for count in [120, 4] {
        lab.speaker.announce(many[..count].to_vec(), COMPLETE);
        lab.until_routes(count).await;
    }
    lab.speaker.stop(Stop::Shutdown).await;
    lab.until_routes(0).await;
}

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn frr_external_over_ipv4() {
    run_life_cycle(Frr, EXTERNAL, "10.9.0.1", NUMBERED).await;
}

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn frr_unnumbered() {
    run_life_cycle(Frr, EXTERNAL, "up0", LINK_LOCAL).await;
}

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn bird_internal_over_ipv6() {
    // Here the node's IPv6 address is the next hop for the IPv4 routes too.
    run_life_cycle(Bird, INTERNAL, "fd09::1", ["fd09::2"; 2]).await;
}

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn bird_unnumbered() {
    run_life_cycle(Bird, EXTERNAL, "up0", LINK_LOCAL).await;
}

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn openbgpd_internal_over_ipv4() {
    run_life_cycle(OpenBgpd, INTERNAL, "10.9.0.1", NUMBERED).await;
}

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn openbgpd_external_over_ipv6() {
    run_life_cycle(OpenBgpd, EXTERNAL, "fd09::1", NUMBERED).await;
}

#[tokio::test]
#[ignore = "needs root and the BGP routers that cargo verify unpacks"]
async fn addresses_and_peers_change_at_run_time() {
    let mut lab = Lab::new(Bird, EXTERNAL, Peer { hold_time: Duration::ZERO, ..peer("10.9.0.1") }).await;
    // The router has no BFD, which must not hold up the routes.
    lab.config.peers[0].bfd = Some(Bfd { interval: Duration::from_millis(300), multiplier: 3 });
    lab.start_speaker().await;
    lab.speaker.announce(routes("192.0.2.1/32 2001:db8::/60", &[]), COMPLETE);
    lab.until_routes(2).await;
    let before = lab.speaker.status().remove(0);

    // Without an IPv6 address the node has no next hop for the IPv6 route, so only the IPv4 route remains.
    on_node("ip address del fd09::2/64 dev up0").await;
    lab.until_routes(1).await;
    assert!(lab.speaker.status()[0].withheld.as_ref().unwrap().contains("no IPv6 address"));
    on_node("ip address add fd09::3/64 dev up0").await;
    lab.until("the new next hop", async || lab.routes().await.concat().contains("via fd09::3")).await;

    // Adding a peer leaves the existing session alone.
    lab.config.peers.insert(0, peer("missing0"));
    lab.speaker.configure(&lab.config).await;
    lab.until_error("no such link").await;
    assert_eq!(lab.speaker.status()[1], before);
    // Removing the working peer withdraws its routes.
    lab.config.peers.pop();
    lab.speaker.configure(&lab.config).await;
    lab.until_routes(0).await;
}
