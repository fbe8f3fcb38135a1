//! The rows of `machine.network.bgp`.

use super::{Row, row};

pub(super) const ABOUT: &str = "With this section, the machine announces routes to its routers. See [BGP](../networking/bgp.md).";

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
    row("machine.network.bgp.asn", ASN, None, "The machine's AS. Give all machines the same, for ECMP.", "64512"),
    row("machine.network.bgp.podRanges", "boolean", OFF, "Also announces the ranges of this node's pods.", "true"),
    row("machine.network.bgp.peers", "list", None, "The routers, each with an `address` or a `link`.", PEERS),
    row("machine.network.bgp.peers[].address", "address", NONE, "The router's address.", "192.0.2.1"),
    row("machine.network.bgp.peers[].link", "interface name", NONE, "The link to an unnumbered router.", "eth6"),
    row("machine.network.bgp.peers[].asn", ASN, None, "The router's AS; the machine's own for iBGP.", "64500"),
    row("machine.network.bgp.peers[].password", "up to 80 bytes", NONE, "The password for TCP MD5.", "example"),
    row(
        "machine.network.bgp.peers[].holdTime",
        "duration from 3s to 1h",
        Some("`9s`"),
        "The silence after which the session ends, in whole seconds. The router's counts if it is shorter.",
        "9s",
    ),
    row("machine.network.bgp.peers[].bfd", "boolean", OFF, "Runs BFD with a router on the same segment.", "true"),
];
