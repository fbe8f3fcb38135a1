//! The rows of `machine.network.firewall`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
This section configures the [host firewall](../networking/firewall.md). Without it, the machine does not filter
incoming connections.";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.network.firewall.default",
        "`accept` or `drop`",
        None,
        "The default action for connections from outside the cluster to a port that no rule lists.",
        "drop",
    ),
    row(
        "machine.network.firewall.rules",
        "list",
        Some("none"),
        "The firewall rules. A port that appears in rules is open only to the sources of those rules and to the\n\
         cluster. The order of the rules does not matter.",
        "[{ports: [6443], from: [192.0.2.0/24]}]",
    ),
    row(
        "machine.network.firewall.rules[].ports",
        "list of ports and ranges",
        None,
        "The destination ports on the machine, including NodePorts and host ports.",
        "[6443, 30000-32767]",
    ),
    row(
        "machine.network.firewall.rules[].protocol",
        "`tcp`, `udp` or `sctp`",
        Some("`tcp`"),
        "The protocol of the ports.",
        "tcp",
    ),
    row(
        "machine.network.firewall.rules[].from",
        "list of networks and addresses",
        None,
        "The source addresses that can connect. Use `[0.0.0.0/0, '::/0']` to allow all sources, and `[]` to allow\n\
         none.",
        "[192.0.2.0/24, '2001:db8::/32']",
    ),
];
