//! The rows of `machine.network.firewall`.

use super::{Row, row};

pub(super) const ABOUT: &str = "Without this section, nothing is filtered. See [the firewall](../networking/firewall.md).";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.network.firewall.default",
        "`accept` or `drop`",
        None,
        "What becomes of connections from outside the cluster to a port that no rule names.",
        "drop",
    ),
    row(
        "machine.network.firewall.rules",
        "list",
        Some("none"),
        "A port that rules name is open to their sources and to the cluster only. Their order does not matter.",
        "[{ports: [6443], from: [192.0.2.0/24]}]",
    ),
    row(
        "machine.network.firewall.rules[].ports",
        "list of ports and ranges",
        None,
        "Ports of the machine, including node ports and host ports.",
        "[6443, 30000-32767]",
    ),
    row("machine.network.firewall.rules[].protocol", "`tcp`, `udp` or `sctp`", Some("`tcp`"), "Their protocol.", "tcp"),
    row(
        "machine.network.firewall.rules[].from",
        "list of networks and addresses",
        None,
        "The sources. Everyone is `[0.0.0.0/0, '::/0']`, and nobody is `[]`.",
        "[192.0.2.0/24, '2001:db8::/32']",
    ),
];
