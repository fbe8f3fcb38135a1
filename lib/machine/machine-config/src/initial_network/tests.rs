//! Each source is compared with the section `machine.network` that means the same, in YAML's flow style.

use super::{InitialNetwork, NetworkForm};
use crate::document::Document;
use crate::problem::Problems;

const STATIC: &str = "addresses: [192.0.2.5/24], routes: [{network: 0.0.0.0/0, gateway: 192.0.2.1}]";
const OFF_LINK: &str =
    "addresses: [192.0.2.5/32], routes: [{network: 0.0.0.0/0, gateway: 10.0.0.1}, {network: 10.0.0.1/32}]";
const CARD: &str = "{hardwareAddr: '52:54:00:ab:cd:ef'}";

/// In `expected`, the words `STATIC`, `OFF_LINK` and `CARD` stand for the constants above.
#[track_caller]
fn assert_means(found: &InitialNetwork, expected: &str, warnings: &[&str]) {
    let text = expected.replace("STATIC", STATIC).replace("OFF_LINK", OFF_LINK).replace("CARD", CARD);
    let section = Document::read("expected", &format!("{{{text}}}")).unwrap().tree().to_string();
    assert_eq!(found.network, InitialNetwork::from_json("expected", &section).unwrap().network, "{expected}");
    assert_eq!(found.warnings, warnings, "{expected}");
    assert_eq!(InitialNetwork::from_json("stored", &found.to_json()).unwrap().network, found.network);
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Problems>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error:?} lacks {expected:?}");
}

const ARGUMENTS: &[(&str, &str)] = &[
    ("ip=dhcp BOOTIF=01-52-54-00-ab-cd-ef", "interfaces: [{deviceSelector: {hardwareAddr: '*'}, dhcp: true}]"),
    ("ip=eth1:dhcp:9000", "interfaces: [{interface: eth1, dhcp: true, mtu: 9000}]"),
    ("ip=eth1:auto6", "interfaces: [{interface: eth1, slaac: true}]"),
    ("ip=:::::eth1:dhcp,dhcp6", "interfaces: [{interface: eth1, dhcp: true, dhcpOptions: {ipv6: true}}]"),
    (
        "quiet ip=192.0.2.5::192.0.2.1:255.255.255.0:n1:eth0:none:192.0.2.53:192.0.2.54 nameserver=192.0.2.53",
        "hostname: n1, nameservers: [192.0.2.53, 192.0.2.54], interfaces: [{interface: eth0, STATIC}]",
    ),
    ("ip=192.0.2.5::10.0.0.1:32::eth0:off", "interfaces: [{interface: eth0, OFF_LINK}]"),
    ("ip=192.0.2.5::192.0.2.1:24 BOOTIF=01-52-54-00-AB-CD-EF", "interfaces: [{deviceSelector: CARD, STATIC}]"),
    ("ip=192.0.2.5::192.0.2.1:24::up:none ifname=up:52:54:00:ab:cd:ef", "interfaces: [{deviceSelector: CARD, STATIC}]"),
    (
        "ip=[fd00::5]::[fe80::1]:64::eth0:none:[fd00::53]",
        "nameservers: ['fd00::53'], \
         interfaces: [{interface: eth0, addresses: ['fd00::5/64'], routes: [{network: '::/0', gateway: 'fe80::1'}]}]",
    ),
    (
        "rd.route=0.0.0.0/0:192.0.2.1 ip=eth1:dhcp ip=192.0.2.5:::24::eth0:none",
        "interfaces: [{interface: eth1, dhcp: true}, {interface: eth0, STATIC}]",
    ),
    ("vlan=vlan0007:eth0", "interfaces: [{interface: eth0, vlans: [{vlanId: 7, dhcp: true}]}]"),
    ("bond", "interfaces: [{interface: bond0, dhcp: true, bond: {mode: balance-rr, interfaces: [eth0, eth1]}}]"),
    (
        "ip=192.0.2.5::192.0.2.1:24::b.7:none vlan=b.7:b bond=b:eth2,eth3:mode=4,lacp_rate=1,miimon=50:9000",
        "interfaces: [{interface: b, mtu: 9000, vlans: [{vlanId: 7, STATIC}], \
         bond: {mode: 802.3ad, lacpRate: fast, miimon: 50, interfaces: [eth2, eth3]}}]",
    ),
];

#[test]
fn kernel_arguments_are_read_as_dracut_reads_them() {
    for (line, expected) in ARGUMENTS {
        assert_means(&InitialNetwork::from_kernel_arguments(line).unwrap().unwrap(), expected, &[]);
    }
    for line in ["", "quiet skip=1 BOOTIF=01-52-54-00-ab-cd-ef ifname=up:52:54:00:ab:cd:ef"] {
        assert_eq!(InitialNetwork::from_kernel_arguments(line), Ok(None));
    }
}

#[test]
fn the_parts_of_kernel_arguments_that_are_not_followed_are_reported() {
    for (line, expected, warning) in [
        (
            "ip=eth0:dhcp::52:54:00:ab:cd:ef",
            "interfaces: [{interface: eth0, dhcp: true}]",
            "52:54:00:ab:cd:ef at the end of ip= is ignored",
        ),
        (
            "ip=ens3:dhcp",
            "interfaces: [{deviceSelector: {hardwareAddr: '*'}, dhcp: true}]",
            "no NIC is named ens3, so any NIC is used",
        ),
        (
            "bond=b:eth0:mode=1,lacp_rate=1",
            "interfaces: [{interface: b, dhcp: true, bond: {mode: active-backup, interfaces: [eth0]}}]",
            "the bond option lacp_rate=1 is ignored",
        ),
    ] {
        assert_means(&InitialNetwork::from_kernel_arguments(line).unwrap().unwrap(), expected, &[warning]);
    }
}

#[test]
fn an_invalid_name_does_not_cost_the_machine_its_address() {
    let arguments = InitialNetwork::from_kernel_arguments("ip=192.0.2.5::192.0.2.1:24:db_1.example:eth0:none");
    let warning = "the host name is ignored: \"db_1.example\" is not a DNS name";
    assert_means(&arguments.unwrap().unwrap(), "interfaces: [{interface: eth0, STATIC}]", &[warning]);

    let text = "{version: 2, ethernets: {eth0: {dhcp4: true, nameservers: {search: [a_b, Example.org.]}}}}";
    let expected = "searchDomains: [example.org], interfaces: [{interface: eth0, dhcp: true}]";
    let warning = "a search domain is ignored: \"a_b\" is not a DNS name";
    assert_means(&InitialNetwork::from_no_cloud("file", text).unwrap().unwrap(), expected, &[warning]);
}

#[test]
fn a_wrong_kernel_argument_is_named() {
    for (line, expected) in [
        ("ip=ibft", "kernel arguments: ip=ibft: \"ibft\" is not one of"),
        ("ip=eth0:none", "needs an address"),
        ("ip=192.0.2.5::192.0.2.1:::eth0:none", "\"192.0.2.5\" lacks a valid netmask"),
        ("ip=192.0.2.5:::255.0.255.0", "lacks a valid netmask"),
        ("ip=192.0.2.5::gate:24", "\"gate\" is not an IP address"),
        ("vlan=lan:eth0", "vlan=lan:eth0: the name must end in"),
        ("vlan=vlan5000:eth0", "vlanId: 5000 is not"),
        ("vlan=vlan5:vlan5", "cannot have VLANs"),
        ("bond=b:eth0:mode=fast", "bond.mode: \"fast\" is not one of"),
        ("bond=b:b", "b is not a NIC"),
        ("bond=b:eno1,eno2", "no NIC is named eno1"),
        ("bond=b:eth0 ip=eth0:dhcp", "no interface gets an address"),
        ("bridge=br0:eth0", "bridge=br0:eth0: is not supported"),
    ] {
        assert_refused(InitialNetwork::from_kernel_arguments(line), expected);
    }
}

/// The layout that Proxmox VE generates.
const PROXMOX: &str = "\
version: 1
config:
    - type: physical
      name: eth0
      mac_address: '52:54:00:ab:cd:ef'
      subnets:
      - type: static
        address: '192.0.2.5'
        netmask: '255.255.255.0'
        gateway: '192.0.2.1'
    - type: nameserver
      address:
      - '192.0.2.53'
      search:
      - 'Example.com'
";

const BOND_1: &str = "\
network:
  version: 1
  config:
  - {type: route, destination: 0.0.0.0/0, gateway: 192.0.2.1}
  - {type: physical, name: a, mac_address: '52:54:00:ab:cd:ef'}
  - {type: bond, name: b, bond_interfaces: [a, eth1], params: {bond-mode: 802.3ad, bond-lacp-rate: fast}}
  - {type: vlan, name: v, vlan_link: b, vlan_id: 7, subnets: [{type: static, address: 192.0.2.5/24}]}
";

const BOND_2: &str = "\
version: 2
ethernets:
  a: {match: {macaddress: '52:54:00:ab:cd:ef'}}
  c: {match: {name: eth1}}
bonds:
  b: {interfaces: [a, c], parameters: {mode: 802.3ad, lacp-rate: fast, mii-monitor-interval: 100}}
vlans:
  v: {link: b, id: 7, addresses: [192.0.2.5/24], gateway4: 192.0.2.1}
";

const HOSTED: &str = "\
version: 2
ethernets:
  eth0:
    addresses: [192.0.2.5/32]
    routes: [{to: default, via: 10.0.0.1, on-link: true}]
    nameservers: {addresses: [192.0.2.53]}
    wakeonlan: true
";

#[test]
fn both_versions_of_network_config_are_read() {
    let read = |text: &str| InitialNetwork::from_no_cloud("f", text).unwrap();
    let proxmox =
        "nameservers: [192.0.2.53], searchDomains: [example.com], interfaces: [{deviceSelector: CARD, STATIC}]";
    assert_means(&read(PROXMOX).unwrap(), proxmox, &[]);
    let bond = "interfaces: [{interface: b, vlans: [{vlanId: 7, STATIC}], \
                bond: {mode: 802.3ad, lacpRate: fast, interfaces: [eth1], deviceSelectors: [CARD]}}]";
    assert_means(&read(BOND_1).unwrap(), bond, &[]);
    assert_means(&read(BOND_2).unwrap(), bond, &[]);
    let hosted = "nameservers: [192.0.2.53], interfaces: [{interface: eth0, OFF_LINK}]";
    assert_means(&read(HOSTED).unwrap(), hosted, &["ethernets.eth0.wakeonlan: is ignored"]);
    for text in ["", "network: {config: disabled}", "version: 2"] {
        assert_eq!(read(text), None);
    }
}

#[test]
fn a_wrong_field_of_network_config_is_named() {
    for (text, expected) in [
        ("version: 3", "f:1: version: 3 is not"),
        ("version: 1\nconfig: [{type: bridge}]", "f:2: config[0].type: \"bridge\" is not one of"),
        ("version: 2\nbridges: {br0: {}}", "bridges: is not supported"),
        ("version: 2\nethernets: {eth0: {addresses: [192.0.2.5]}}", "ethernets.eth0.addresses[0]: "),
        ("version: 2\nvlans: {v: {id: 7}}", "vlans.v.link: is required"),
    ] {
        assert_refused(InitialNetwork::from_no_cloud("f", text), expected);
    }
}

#[test]
fn the_form_describes_a_card_or_a_bond() {
    let words = |text: &str| -> Vec<String> { text.split_whitespace().map(str::to_owned).collect() };
    let read = |cards: &str, vlan: &str, address: &str, gateway: &str| {
        InitialNetwork::from_form(&NetworkForm {
            cards: words(cards),
            bond_mode: "802.3ad".to_owned(),
            vlan: vlan.to_owned(),
            address: address.to_owned(),
            gateway: gateway.to_owned(),
            nameservers: Vec::new(),
        })
    };
    assert_means(&read("eth1", "", "", "").unwrap(), "interfaces: [{interface: eth1, dhcp: true}]", &[]);
    let bond = "interfaces: [{interface: bond0, bond: {mode: 802.3ad, interfaces: [eth0, eth1]}, \
                vlans: [{vlanId: 7, OFF_LINK}]}]";
    assert_means(&read("eth0 eth1", "7", "192.0.2.5/32", "10.0.0.1").unwrap(), bond, &[]);
    assert_refused(read("", "", "", ""), "cards: must not be empty");
    assert_refused(read("eth0", "x", "", ""), "VLAN ID: \"x\" is not a number");
    assert_refused(read("eth0", "", "192.0.2.5", ""), "address: \"192.0.2.5\" is not an address with prefix");
    assert_refused(read("eth0", "", "192.0.2.5/24", "fd00::1"), "gateway: is not of");
}
