use crate::config::network::{Bond, Device, MasterKind, Network, Settings};
use crate::tests::worker;
use crate::{Problems, parse};

/// Parses a list of interfaces, one on each line from line 10.
fn network(interfaces: &[&str]) -> Result<Network, Problems> {
    let items: String = interfaces.iter().map(|item| format!("      - {{{item}}}\n")).collect();
    parse("c", &worker(&format!("    interfaces:\n{items}"), "")).map(|config| config.machine.network)
}

const BOND: &str = "interface: bond0, bond: {mode: 802.3ad, interfaces: [eth0]}";
const BRIDGE: &str = "interface: br0, bridge: {interfaces: [eth0]}";

/// Interfaces of which the last is wrong, with the rest of the path and the message.
const PROBLEMS: &[(&[&str], &str)] = &[
    (&["interface: eth0, deviceSelector: {driver: igb}"], ".deviceSelector: cannot be combined with interface"),
    (&["deviceSelector: {}"], ".deviceSelector: needs hardwareAddr, driver or busPath"),
    (&["deviceSelector: {hardwareAddr: '52:54:00'}"], ".deviceSelector.hardwareAddr: \"52:54:00\" is not a MAC"),
    (&["deviceSelector: {hardwareAddr: '52-54-*'}"], ".deviceSelector.hardwareAddr: \"52-54-*\" is not a MAC"),
    (&["deviceSelector: {busPath: '03:00.1'}"], ".deviceSelector.busPath: \"03:00.1\" lacks the PCI domain"),
    (&["deviceSelector: {driver: igb}", "deviceSelector: {driver: igb}"], ": selector {driver: igb} is listed twice"),
    (&["interface: eth0", "interface: eth0"], ": interface \"eth0\" is listed twice"),
    (&["interface: eth0, dhcpOptions: {ipv6: true}"], ".dhcpOptions: has no effect without dhcp: true"),
    (&["interface: eth0, dhcp: true, dhcpOptions: {ipv4: false}"], ".dhcpOptions: turns off both ipv4 and ipv6"),
    (&["interface: eth0, dhcp: true, dhcpOptions: {routeMetric: -1}"], ".dhcpOptions.routeMetric: -1 is not a whole"),
    (&["interface: eth0, mtu: 1000, addresses: ['fd00::1/64']"], ".mtu: 1000 is too small for IPv6"),
    (&["interface: eth0, routes: [{network: '::/0', source: 10.0.0.1}]"], ".routes[0].source: 10.0.0.1 and ::/0 have"),
    (&["interface: eth0, vlans: [{vlanId: 4095}]"], ".vlans[0].vlanId: 4095 is not a whole number from 1 to 4094"),
    (&["interface: eth0, vlans: [{dhcp: true}]"], ".vlans[0].vlanId: is required"),
    (&["interface: eth0, vlans: [{vlanId: 7}, {vlanId: 7}]"], ".vlans[1]: VLAN 7 is listed twice"),
    (&["interface: eth0, mtu: 1500, vlans: [{vlanId: 7, mtu: 9000}]"], ".vlans[0]: the MTU 9000 exceeds"),
    (&["interface: enp129s0f1np1, vlans: [{vlanId: 100}]"], ".vlans[0]: its name \"enp129s0f1np1.100\" is longer"),
    (&["interface: eth0.7", "interface: eth0, vlans: [{vlanId: 7}]"], ".vlans[0]: interface \"eth0.7\" is listed"),
    (&["interface: b, bond: {interfaces: [eth0]}"], ".bond.mode: is required"),
    (&["interface: b, bond: {mode: lacp, interfaces: [eth0]}"], ".bond.mode: \"lacp\" is not one of balance-rr, "),
    (&["interface: b, bond: {mode: broadcast}"], ".bond: has no members"),
    (&["interface: b, bond: {mode: broadcast, interfaces: [a], miimon: 0}"], ".bond.miimon: 0 is not a whole number"),
    (&["interface: b, bond: {mode: broadcast, interfaces: [a], lacpRate: fast}"], ".bond.lacpRate: applies only to"),
    (&["interface: b, bond: {mode: 802.3ad, interfaces: [a], primary: a}"], ".bond.primary: applies only to mode"),
    (&["interface: b, bond: {mode: active-backup, interfaces: [a], primary: c}"], ".bond.primary: \"c\" is not a"),
    (&["interface: b, bond: {mode: 802.3ad, interfaces: [a], xmitHashPolicy: l4}"], ".bond.xmitHashPolicy: \"l4\" is"),
    (&["interface: b, bond: {}, bridge: {}"], ".bridge: cannot be combined with bond"),
    (&["deviceSelector: {driver: igb}, bridge: {interfaces: [a]}"], ".bridge: needs a name in interface"),
    (&[BOND, BRIDGE], ".bridge.interfaces[0]: interface \"eth0\" is already a member of interface \"bond0\""),
    (&["interface: eth0, dhcp: true", BRIDGE], ".bridge.interfaces[0]: interface \"eth0\" has addresses, routes"),
    (&["interface: eth0, addresses: [10.0.0.1/8]", BOND], ".bond.interfaces[0]: interface \"eth0\" has addresses"),
    (&["interface: eth0, vlans: [{vlanId: 7}]", BOND], ".bond.interfaces[0]: interface \"eth0\" has an MTU or VLANs"),
    (&["interface: b, bridge: {interfaces: [b]}"], ".bridge.interfaces[0]: interface \"b\" is a bridge"),
    (&["interface: b, vlans: [{vlanId: 7}], bridge: {interfaces: [b.7]}"], ".bridge.interfaces[0]: interface \"b.7\""),
    (&[BOND, "interface: b, bond: {mode: broadcast, interfaces: [bond0]}"], ".bond.interfaces[0]: interface \"bond0\""),
];

#[test]
fn problems_name_line_and_path() {
    for (interfaces, expected) in PROBLEMS {
        let last = interfaces.len() - 1;
        let expected = format!("c:{}: machine.network.interfaces[{last}]{expected}", 10 + last);
        let found = network(interfaces).unwrap_err().to_string();
        assert!(found.starts_with(&expected) && !found.contains('\n'), "{found}\nis not\n{expected}");
    }
    for (line, expected) in [
        ("searchDomains: [a b]", "searchDomains[0]: \"a b\" is not a DNS name"),
        ("extraHostEntries: [{aliases: [a]}]", "extraHostEntries[0].ip: is required"),
        ("extraHostEntries: [{ip: 10.0.0.1, aliases: []}]", "extraHostEntries[0].aliases: must not be empty"),
    ] {
        let found = parse("c", &worker(&format!("    {line}\n"), "")).unwrap_err().to_string();
        assert_eq!(found, format!("c:9: machine.network.{expected}"));
    }
}

#[test]
fn a_bridge_over_a_vlan_of_a_bond_is_valid() {
    let network = network(&[
        "interface: bond0, mtu: 9000, vlans: [{vlanId: 7, mtu: 1500}], bond: {mode: 802.3ad, lacpRate: fast, \
         xmitHashPolicy: layer3+4, deviceSelectors: [{hardwareAddr: '3C:EC:*'}]}",
        "interface: br0, dhcp: true, bridge: {interfaces: [bond0.7], stp: {enabled: true}}",
    ]);
    let [bond, bridge] = network.unwrap().interfaces.try_into().unwrap();
    let bond = bond.master.unwrap();
    let options = Bond { mode: 4, miimon: 100, lacp_rate: Some(1), xmit_hash_policy: Some(1), primary: None };
    assert_eq!(bond.kind, MasterKind::Bond(options));
    assert_eq!(bond.members[0].to_string(), "selector {hardwareAddr: 3c:ec:*}");
    assert_eq!(bridge.settings, Settings::automatic());
    let bridge = bridge.master.unwrap();
    assert_eq!(
        (bridge.kind, bridge.members),
        (MasterKind::Bridge { stp: true }, vec![Device::Named("bond0.7".into())])
    );
}
