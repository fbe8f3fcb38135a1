//! The rows of `machine.network.bgp`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
With this section, the machine announces routes to your routers over the Border Gateway Protocol. See
[BGP](../networking/bgp.md).";

/// Two items, because an address and a link exclude each other.
const PEERS: &str = "\
- address: 192.0.2.1
  asn: 64500
  password: example
  holdTime: 9s
  bfd: true
- link: eth6
  asn: 64501";

const ASN: &str = "number from 1 to 4294967294";
const NONE: Option<&str> = Some("none");
const OFF: Option<&str> = Some("`false`");

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.network.bgp.asn",
        ASN,
        None,
        "The machine's autonomous system number (ASN). Give all machines the same number, so that routers can use\n\
         equal-cost multipath (ECMP) routing.",
        "64512",
    ),
    row("machine.network.bgp.podRanges", "boolean", OFF, "Also announces the pod CIDRs of this node.", "true"),
    row(
        "machine.network.bgp.peers",
        "list",
        None,
        "The BGP peers (routers). Each one has either an `address` or a `link`.",
        PEERS,
    ),
    row("machine.network.bgp.peers[].address", "address", NONE, "The IP address of the router.", "192.0.2.1"),
    row(
        "machine.network.bgp.peers[].link",
        "interface name",
        NONE,
        "The network interface that leads to the router, for BGP unnumbered.",
        "eth6",
    ),
    row(
        "machine.network.bgp.peers[].asn",
        ASN,
        None,
        "The router's ASN. For iBGP, use the machine's own ASN.",
        "64500",
    ),
    row(
        "machine.network.bgp.peers[].password",
        "up to 80 bytes",
        NONE,
        "The password for TCP MD5 authentication of the session.",
        "example",
    ),
    row(
        "machine.network.bgp.peers[].holdTime",
        "duration from 3s to 1h",
        Some("`9s`"),
        "How long the router can be silent before the session ends, in whole seconds. If the router's hold time is\n\
         shorter, the session uses that one.",
        "9s",
    ),
    row(
        "machine.network.bgp.peers[].bfd",
        "boolean",
        OFF,
        "Enables Bidirectional Forwarding Detection (BFD) with a router on the same network segment.",
        "true",
    ),
];
