//! The rows of `machine.network`.

use super::{Row, row};

pub(super) const ABOUT: &str = "\
Without this section, the machine uses its [initial network configuration](../install/without-dhcp.md) if it has one.
Otherwise, it uses DHCP and SLAAC on every NIC. The [host network guide](../networking/host-network.md) explains how
NICs are selected and what happens when you change this section.";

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

pub(super) const ROWS: &[Row] = &[
    row(
        "machine.network.hostname",
        "letters, digits and dashes, at most 63, optionally with a domain",
        Some("from DHCP, otherwise derived from the machine ID"),
        "The hostname. The part before the first dot, in lowercase, is the name of the machine and of its Node. The\n\
         full name is added to `/etc/hosts` and, on control plane nodes, to `machine.certSANs`.",
        "worker-1",
    ),
    row(
        "machine.network.nameservers",
        "list of addresses",
        Some("from DHCP"),
        "The DNS servers (resolvers) that the machine uses.",
        "[192.0.2.53]",
    ),
    row(
        "machine.network.searchDomains",
        "list of DNS names",
        Some("from DHCP"),
        "The DNS search domains, in which the machine and its pods look up short names.",
        "[example.com]",
    ),
    row(
        "machine.network.extraHostEntries",
        "list",
        NONE,
        "Additional entries for the machine's `/etc/hosts` file.",
        "[{ip: 192.0.2.7, aliases: [registry]}]",
    ),
    row(
        "machine.network.extraHostEntries[].ip",
        "address",
        None,
        "The IP address that the hostnames resolve to.",
        "192.0.2.7",
    ),
    row(
        "machine.network.extraHostEntries[].aliases",
        "list of DNS names",
        None,
        "The hostnames that resolve to the address.",
        "[registry, registry.example.com]",
    ),
    row(
        "machine.network.interfaces",
        "list",
        Some("DHCP and SLAAC on every NIC"),
        "The network interfaces to configure. Corten does not change interfaces that are not listed.",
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
        "Selects the NIC by its permanent MAC address. `*` matches any text.",
        "'3c:ec:ef:*'",
    ),
    row(
        "machine.network.interfaces[].deviceSelector.driver",
        "string",
        ANY,
        "Selects the NIC by its kernel driver. `*` matches any text.",
        "igb",
    ),
    row(
        "machine.network.interfaces[].deviceSelector.busPath",
        "string",
        ANY,
        "Selects the NIC by its PCI address, as `cortenctl links` shows it. `*` matches any text.",
        "'0000:03:00.1'",
    ),
    row(
        "machine.network.interfaces[].dhcp",
        "boolean",
        OFF,
        "Gets the interface's address, routes and DNS servers from DHCP.",
        "true",
    ),
    row("machine.network.interfaces[].dhcpOptions.ipv4", "boolean", Some("`true`"), "Enables DHCPv4.", "true"),
    row(
        "machine.network.interfaces[].dhcpOptions.ipv6",
        "boolean",
        OFF,
        "Enables DHCPv6, which provides an address and DNS servers. The DUID is based on the MAC address (DUID-LL).",
        "true",
    ),
    row(
        "machine.network.interfaces[].dhcpOptions.routeMetric",
        "number",
        Some("`1024`"),
        "The metric of the routes that DHCPv4 provides.",
        "100",
    ),
    row(
        "machine.network.interfaces[].slaac",
        "boolean",
        Some("the value of `dhcp`"),
        "Gets IPv6 addresses and routes from router advertisements (stateless address autoconfiguration).",
        "true",
    ),
    row(
        "machine.network.interfaces[].addresses",
        "list of addresses with prefix",
        NONE,
        "The static IPv4 and IPv6 addresses of the interface, in CIDR notation.",
        "[192.0.2.10/24]",
    ),
    row(
        "machine.network.interfaces[].mtu",
        "number from 576 to 65535",
        Some("the MTU of its bond or bridge, otherwise from DHCP, otherwise the driver's default"),
        "The MTU of the interface, in bytes. Raise it to use jumbo frames.",
        "9000",
    ),
    row(
        "machine.network.interfaces[].routes",
        "list",
        NONE,
        "The static routes through this interface. To set the default gateway, add a route to `0.0.0.0/0`.",
        "[{network: 0.0.0.0/0, gateway: 192.0.2.1}]",
    ),
    row(
        "machine.network.interfaces[].routes[].network",
        "network with prefix",
        None,
        "The destination of the route, in CIDR notation.",
        "198.51.100.0/24",
    ),
    row(
        "machine.network.interfaces[].routes[].gateway",
        "address",
        Some("none, for a destination that is directly connected"),
        "The IP address of the next hop.",
        "192.0.2.1",
    ),
    row(
        "machine.network.interfaces[].routes[].source",
        "address",
        Some("chosen by the kernel"),
        "The source address that the machine uses for connections over this route.",
        "192.0.2.10",
    ),
    row(
        "machine.network.interfaces[].routes[].metric",
        "number",
        Some("`0` for IPv4, `1024` for IPv6"),
        "The metric of the route. If several routes have the same destination, the one with the lowest metric is\n\
         used.",
        "10",
    ),
    row(
        "machine.network.interfaces[].vlans",
        "list",
        NONE,
        "The VLANs on this interface. Each VLAN gets its own interface, with a name such as `bond0.100`.",
        "[{vlanId: 100}]",
    ),
    row(
        "machine.network.interfaces[].vlans[].vlanId",
        "number from 1 to 4094",
        None,
        "The VLAN ID (802.1Q tag).",
        "100",
    ),
    row(
        "machine.network.interfaces[].vlans[].dhcp",
        "boolean",
        OFF,
        "Gets the VLAN's address, routes and DNS servers from DHCP.",
        "true",
    ),
    row(
        "machine.network.interfaces[].vlans[].dhcpOptions",
        "mapping",
        Some("DHCPv4 only"),
        "The DHCP options of the VLAN, with the same fields as the `dhcpOptions` of an interface.",
        "{routeMetric: 2048}",
    ),
    row(
        "machine.network.interfaces[].vlans[].slaac",
        "boolean",
        Some("the value of `dhcp`"),
        "Gets the VLAN's IPv6 addresses and routes from router advertisements.",
        "true",
    ),
    row(
        "machine.network.interfaces[].vlans[].addresses",
        "list of addresses with prefix",
        NONE,
        "The static IPv4 and IPv6 addresses of the VLAN, in CIDR notation.",
        "[203.0.113.10/24]",
    ),
    row(
        "machine.network.interfaces[].vlans[].routes",
        "list",
        NONE,
        "The static routes through the VLAN, with the same fields as the `routes` of an interface.",
        "[{network: 0.0.0.0/0, gateway: 203.0.113.1}]",
    ),
    row(
        "machine.network.interfaces[].vlans[].mtu",
        "number from 576 to 65535",
        Some("from DHCP, otherwise the MTU of the parent interface"),
        "The MTU of the VLAN, in bytes. It cannot exceed the MTU of the parent interface.",
        "1500",
    ),
    row(
        "machine.network.interfaces[].bond.interfaces",
        "list of names",
        NONE,
        "The names of the bond's member interfaces.",
        "[eth4, eth5]",
    ),
    row(
        "machine.network.interfaces[].bond.deviceSelectors",
        "list of selectors",
        NONE,
        "Selects the bond's members with the same fields as `deviceSelector`. Every matching NIC joins the bond.",
        "[{driver: mlx5_core}]",
    ),
    row(
        "machine.network.interfaces[].bond.mode",
        "string",
        None,
        "The bonding (link aggregation) mode: `802.3ad` (LACP), `active-backup`, `balance-rr`, `balance-xor`,\n\
         `balance-tlb`, `balance-alb` or `broadcast`.",
        "802.3ad",
    ),
    row(
        "machine.network.interfaces[].bond.miimon",
        "number from 1 to 60000",
        Some("`100`"),
        "The interval between checks of each member's link state (carrier), in milliseconds.",
        "100",
    ),
    row(
        "machine.network.interfaces[].bond.lacpRate",
        "`slow` or `fast`",
        Some("`slow`"),
        "How often the switch is asked to send LACP packets: every 30 seconds (`slow`) or every second (`fast`).\n\
         This field applies only to the mode `802.3ad`.",
        "fast",
    ),
    row(
        "machine.network.interfaces[].bond.xmitHashPolicy",
        "string",
        Some("`layer2`"),
        "The packet headers that determine which member sends a packet: `layer2`, `layer2+3`, `layer3+4`,\n\
         `encap2+3`, `encap3+4` or `vlan+srcmac`. This field applies only to the modes `802.3ad`, `balance-xor`,\n\
         `balance-tlb` and `balance-alb`.",
        "layer3+4",
    ),
    row(
        "machine.network.interfaces[].bond.primary",
        "name",
        NONE,
        "The member that the bond uses whenever that member works. This field applies only to the modes\n\
         `active-backup`, `balance-tlb` and `balance-alb`.",
        "eth4",
    ),
    row(
        "machine.network.interfaces[].bridge.interfaces",
        "list of names",
        NONE,
        "The names of the bridge's members, which can be NICs, bonds or VLANs.",
        "[bond1]",
    ),
    row(
        "machine.network.interfaces[].bridge.deviceSelectors",
        "list of selectors",
        NONE,
        "Selects the bridge's members with the same fields as `deviceSelector`. Every matching NIC joins the\n\
         bridge.",
        "[{driver: igb}]",
    ),
    row(
        "machine.network.interfaces[].bridge.stp.enabled",
        "boolean",
        OFF,
        "Enables the Spanning Tree Protocol (STP). A member then starts to forward traffic only after 30 seconds.",
        "true",
    ),
];
