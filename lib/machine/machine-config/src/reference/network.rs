//! The rows of `machine.network`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
Without this section, the machine uses its [initial network](../install/without-dhcp.md), or else DHCP and SLAAC on every network
card. [Networking](../networking/host-network.md#the-machines-links)
explains how cards are chosen and what happens when the section changes.";

/// Several items, because a selector, a bond and a bridge exclude each other.
const INTERFACES: &str = "\
- interface: eth0
  dhcp: true
  dhcpOptions:
    ipv4: true
    ipv6: true
    routeMetric: 100
  slaac: true
- addresses: [192.0.2.10/24]
  deviceSelector:
    hardwareAddr: '3c:ec:ef:*'
    driver: igb
    busPath: '0000:03:00.1'
  routes:
    - network: 198.51.100.0/24
      gateway: 192.0.2.1
      source: 192.0.2.10
      metric: 10
- interface: bond0
  mtu: 9000
  bond:
    deviceSelectors: [{driver: mlx5_core}]
    mode: 802.3ad
    miimon: 100
    lacpRate: fast
    xmitHashPolicy: layer3+4
  vlans:
    - vlanId: 100
      addresses: [203.0.113.10/24]
      mtu: 1500
- interface: bond1
  bond:
    interfaces: [eth4, eth5]
    mode: active-backup
    primary: eth4
- interface: br0
  dhcp: true
  bridge:
    interfaces: [bond1]
    stp:
      enabled: true";

const NONE: Option<&str> = Some("none");
const ANY: Option<&str> = Some("any");
const OFF: Option<&str> = Some("`false`");
const AS_ABOVE: &str = "As for an interface.";

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.network.hostname",
        "letters, digits and dashes, at most 63, optionally with a domain",
        Some("from DHCP, else derived from the machine ID"),
        "Name of the machine and of its Node, up to the first dot and in lower case. The whole name is added to\n\
         `/etc/hosts` and, on the control plane, to `machine.certSANs`.",
        "worker-1",
    ),
    row("machine.network.nameservers", "list of addresses", Some("from DHCP"), "DNS servers.", "[192.0.2.53]"),
    row(
        "machine.network.searchDomains",
        "list of DNS names",
        Some("from DHCP"),
        "Domains in which the machine and its pods look up short names.",
        "[example.com]",
    ),
    row(
        "machine.network.extraHostEntries",
        "list",
        NONE,
        "Additional lines of the machine's `/etc/hosts`.",
        "[{ip: 192.0.2.7, aliases: [registry]}]",
    ),
    row(
        "machine.network.extraHostEntries[].ip",
        "address",
        None,
        "The address that the names resolve to.",
        "192.0.2.7",
    ),
    row(
        "machine.network.extraHostEntries[].aliases",
        "list of DNS names",
        None,
        "The names.",
        "[registry, registry.example.com]",
    ),
    row(
        "machine.network.interfaces",
        "list",
        Some("DHCP and SLAAC on every network card"),
        "Interfaces to configure. Unlisted ones are left alone.",
        INTERFACES,
    ),
    row(
        "machine.network.interfaces[].interface",
        "name",
        Some("none; required without `deviceSelector`"),
        "The kernel's name for the interface, or the name of the bond or bridge to create.",
        "eth0",
    ),
    row(
        "machine.network.interfaces[].deviceSelector.hardwareAddr",
        "MAC address",
        ANY,
        "The card's permanent MAC address. In all three conditions, `*` matches any text.",
        "'3c:ec:ef:*'",
    ),
    row("machine.network.interfaces[].deviceSelector.driver", "string", ANY, "The card's kernel driver.", "igb"),
    row(
        "machine.network.interfaces[].deviceSelector.busPath",
        "string",
        ANY,
        "The card's PCI address, as `cortenctl links` shows it.",
        "'0000:03:00.1'",
    ),
    row(
        "machine.network.interfaces[].dhcp",
        "boolean",
        OFF,
        "Use DHCP for the address, routes and DNS servers.",
        "true",
    ),
    row("machine.network.interfaces[].dhcpOptions.ipv4", "boolean", Some("`true`"), "Use DHCPv4.", "true"),
    row(
        "machine.network.interfaces[].dhcpOptions.ipv6",
        "boolean",
        OFF,
        "Use DHCPv6 for an address and DNS servers. The DUID is the MAC address (DUID-LL).",
        "true",
    ),
    row(
        "machine.network.interfaces[].dhcpOptions.routeMetric",
        "number",
        Some("`1024`"),
        "Metric of the routes from DHCPv4.",
        "100",
    ),
    row(
        "machine.network.interfaces[].slaac",
        "boolean",
        Some("the value of `dhcp`"),
        "Take IPv6 addresses and routes from router advertisements.",
        "true",
    ),
    row(
        "machine.network.interfaces[].addresses",
        "list of addresses with prefix",
        NONE,
        "Static IPv4 and IPv6 addresses.",
        "[192.0.2.10/24]",
    ),
    row(
        "machine.network.interfaces[].mtu",
        "576 to 65535",
        Some("that of its bond or bridge, else from DHCP, else the driver's"),
        "MTU in bytes.",
        "9000",
    ),
    row(
        "machine.network.interfaces[].routes",
        "list",
        NONE,
        "Static routes.",
        "[{network: 0.0.0.0/0, gateway: 192.0.2.1}]",
    ),
    row(
        "machine.network.interfaces[].routes[].network",
        "network with prefix",
        None,
        "Destination.",
        "198.51.100.0/24",
    ),
    row(
        "machine.network.interfaces[].routes[].gateway",
        "address",
        Some("none: the destination is directly connected"),
        "Next hop.",
        "192.0.2.1",
    ),
    row(
        "machine.network.interfaces[].routes[].source",
        "address",
        Some("the kernel's choice"),
        "The machine's address for connections that take this route.",
        "192.0.2.10",
    ),
    row(
        "machine.network.interfaces[].routes[].metric",
        "number",
        Some("`0` for IPv4, `1024` for IPv6"),
        "Of several routes to one destination, the one with the lowest metric is used.",
        "10",
    ),
    row(
        "machine.network.interfaces[].vlans",
        "list",
        NONE,
        "VLANs on this interface. Their links have names like `bond0.100`.",
        "[{vlanId: 100}]",
    ),
    row("machine.network.interfaces[].vlans[].vlanId", "1 to 4094", None, "The 802.1Q tag.", "100"),
    row("machine.network.interfaces[].vlans[].dhcp", "boolean", OFF, AS_ABOVE, "true"),
    row(
        "machine.network.interfaces[].vlans[].dhcpOptions",
        "mapping",
        Some("DHCPv4 only"),
        AS_ABOVE,
        "{routeMetric: 2048}",
    ),
    row("machine.network.interfaces[].vlans[].slaac", "boolean", Some("the value of `dhcp`"), AS_ABOVE, "true"),
    row(
        "machine.network.interfaces[].vlans[].addresses",
        "list of addresses with prefix",
        NONE,
        AS_ABOVE,
        "[203.0.113.10/24]",
    ),
    row(
        "machine.network.interfaces[].vlans[].routes",
        "list",
        NONE,
        AS_ABOVE,
        "[{network: 0.0.0.0/0, gateway: 203.0.113.1}]",
    ),
    row(
        "machine.network.interfaces[].vlans[].mtu",
        "576 to 65535",
        Some("from DHCP, else that of its interface"),
        "MTU in bytes, at most that of its interface.",
        "1500",
    ),
    row("machine.network.interfaces[].bond.interfaces", "list of names", NONE, "Members by name.", "[eth4, eth5]"),
    row(
        "machine.network.interfaces[].bond.deviceSelectors",
        "list of selectors",
        NONE,
        "Members by the conditions of `deviceSelector`. Every matching card joins.",
        "[{driver: mlx5_core}]",
    ),
    row(
        "machine.network.interfaces[].bond.mode",
        "string",
        None,
        "`802.3ad` (LACP), `active-backup`, `balance-rr`, `balance-xor`, `balance-tlb`, `balance-alb` or `broadcast`.",
        "802.3ad",
    ),
    row(
        "machine.network.interfaces[].bond.miimon",
        "1 to 60000",
        Some("`100`"),
        "Milliseconds between checks of the members' carriers.",
        "100",
    ),
    row(
        "machine.network.interfaces[].bond.lacpRate",
        "`slow` or `fast`",
        Some("`slow`"),
        "Asks the switch for LACP packets every 30 seconds or every second. Only for `802.3ad`.",
        "fast",
    ),
    row(
        "machine.network.interfaces[].bond.xmitHashPolicy",
        "string",
        Some("`layer2`"),
        "The headers that choose the member for a packet: `layer2`, `layer2+3`, `layer3+4`, `encap2+3`, `encap3+4`\n\
         or `vlan+srcmac`. Only for `802.3ad`, `balance-xor`, `balance-tlb` and `balance-alb`.",
        "layer3+4",
    ),
    row(
        "machine.network.interfaces[].bond.primary",
        "name",
        NONE,
        "The member to use whenever it works. Only for `active-backup`, `balance-tlb` and `balance-alb`.",
        "eth4",
    ),
    row(
        "machine.network.interfaces[].bridge.interfaces",
        "list of names",
        NONE,
        "Members by name: cards, bonds or VLANs.",
        "[bond1]",
    ),
    row(
        "machine.network.interfaces[].bridge.deviceSelectors",
        "list of selectors",
        NONE,
        "Members by the conditions of `deviceSelector`. Every matching card joins.",
        "[{driver: igb}]",
    ),
    row(
        "machine.network.interfaces[].bridge.stp.enabled",
        "boolean",
        OFF,
        "Run the Spanning Tree Protocol. A member then forwards only after 30 seconds.",
        "true",
    ),
];
