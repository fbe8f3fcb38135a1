//! Runs plans against a model of the kernel, with the NICs `eth0` and `eth1` (driver `igb`) and `eth2`.
//! The NIC `ethN` has the bus path `0000:03:00.N` and the MAC address `02:00:00:00:00:0N`.
//!
//! Each step is written as its link's name and an action. `+` adds an address or a route, and `-` deletes it. A route
//! is shown with its destination and its metric.
//!
//! A configuration is written as the items of the YAML list `machine.network.interfaces`, without the brackets.

use netlink::{Link, Route, VirtualLink};

use super::{Plan, Step, plan};
use crate::subsystems::network::dhcp::{Binding, Lease};
use crate::subsystems::network::fixtures::{address, desired, machine};
use crate::subsystems::network::record::Record;
use crate::subsystems::network::snapshot::Snapshot;

struct Model {
    kernel: Snapshot,
    record: Record,
    next_index: u32,
}

impl Model {
    fn new() -> Self {
        Self { kernel: machine(3), record: Record::default(), next_index: 10 }
    }

    /// Plans and applies until nothing is left. Returns all steps as text, and the last plan.
    fn settle(&mut self, interfaces: &str) -> (String, Plan) {
        let mut log = Vec::new();
        // The limit is arbitrary. It only catches plans that never converge.
        for _ in 0..9 {
            let plan = plan(&desired(interfaces).network.interfaces, &self.kernel, &self.record);
            self.record = plan.record.clone();
            if plan.steps.is_empty() {
                return (log.join(", "), plan);
            }
            log.extend(plan.steps.iter().map(|(name, step)| format!("{name} {}", self.apply(name, step))));
        }
        panic!("the plans do not converge: {log:?}");
    }

    /// Applies a step to the model of the kernel, and returns the step as text.
    fn apply(&mut self, name: &str, step: &Step) -> String {
        let kernel = &mut self.kernel;
        // A link that is about to be created does not exist yet, so a dummy stands in for it.
        let mut absent = Link::default();
        let link = kernel.links.iter_mut().find(|link| link.name == name).unwrap_or(&mut absent);
        match step.clone() {
            Step::Create(kind) => self.create(name, kind),
            Step::Delete(index) => kernel.links.retain(|link| link.index != index),
            Step::Join(_, master) => {
                link.master = Some(master);
                link.up = true;
                link.carrier = true;
            }
            Step::Leave(_) => link.master = None,
            Step::Up(_) => {
                link.up = true;
                link.carrier = true;
            }
            Step::Down(_) => {
                link.up = false;
                link.carrier = false;
            }
            Step::Mtu(_, mtu) => link.mtu = mtu,
            Step::HardwareAddress(_, address) => link.address = address.to_vec(),
            Step::Primary(_, member) => link.primary = member,
            Step::Slaac(on) => kernel.slaac.extend([(link.index, on)]),
            Step::AddAddress(index, net) => kernel.addresses.push(address(index, &net.to_string())),
            Step::DeleteAddress(index, net) => kernel.addresses.retain(|a| (a.interface, a.address) != (index, net)),
            Step::AddRoute(route) => kernel.routes.push(route),
            Step::DeleteRoute(route) => kernel.routes.retain(|other| *other != route),
        }
        match step {
            Step::Mtu(_, mtu) => format!("mtu {mtu}"),
            Step::Slaac(on) => format!("slaac {on}"),
            Step::AddAddress(_, net) => format!("+{net}"),
            Step::DeleteAddress(_, net) => format!("-{net}"),
            Step::AddRoute(route) => format!("+route {} {}", route.destination, route.metric),
            Step::DeleteRoute(route) => format!("-route {} {}", route.destination, route.metric),
            // All other steps are shown as the lowercase name of their variant.
            other => format!("{other:?}").split('(').next().unwrap().to_lowercase(),
        }
    }

    fn create(&mut self, name: &str, kind: VirtualLink) {
        self.next_index += 1;
        let kind = if matches!(kind, VirtualLink::Bond { .. }) { Some("bond".to_owned()) } else { None };
        let index = self.next_index;
        let name = name.to_owned();
        let address = vec![6; 6];
        self.kernel.links.push(Link { index, name, kind, address, mtu: 1500, ..Link::default() });
    }

    /// Gives each running DHCP client a lease with a default route.
    fn lease(&mut self, plan: &Plan, address: &str) {
        let routes = vec![("0.0.0.0/0".parse().unwrap(), "10.0.0.1".parse().unwrap())];
        let lease = Lease { address: address.parse().unwrap(), routes, ..Lease::default() };
        let bindings = plan.clients.iter().map(|link| Binding { link: link.clone(), lease: lease.clone(), since: 0 });
        self.record.bindings = bindings.collect();
    }
}

/// A configuration that uses no NIC. An empty configuration would instead enable DHCP and SLAAC on all NICs.
const NOTHING: &str = "{interface: lo}";
const STATIC: &str = "{interface: eth0, addresses: [10.0.0.5/24], routes: [{network: 0.0.0.0/0, gateway: 10.0.0.1}]}";
const BOND: &str = "{interface: bond0, bond: {mode: 802.3ad, interfaces: [eth1, eth0]}}";

/// An earlier configuration, the next one, and the steps between them.
const CHANGES: &[(&str, &str, &str)] = &[
    // Defaults, addresses, routes and MTUs. 1024 is the default metric of IPv6 routes.
    (NOTHING, "", "eth0 slaac true, eth0 up, eth1 slaac true, eth1 up, eth2 slaac true, eth2 up"),
    (NOTHING, STATIC, "eth0 up, eth0 +10.0.0.5/24, eth0 +route 0.0.0.0/0 0"),
    (STATIC, STATIC, ""),
    (STATIC, NOTHING, "eth0 down, eth0 -10.0.0.5/24, eth0 -route 0.0.0.0/0 0"),
    (
        STATIC,
        "{interface: eth0, addresses: [10.0.0.5/24, 10.0.0.6/24], routes: [{network: '::/0', gateway: 'fe80::1'}]}",
        "eth0 +10.0.0.6/24, eth0 -route 0.0.0.0/0 0, eth0 +route ::/0 1024",
    ),
    (
        "{interface: eth0}",
        "{interface: eth0, routes: [{network: 0.0.0.0/0, gateway: 10.0.0.1, metric: 7}, {network: 10.0.0.1/32}]}",
        "eth0 +route 10.0.0.1/32 0, eth0 +route 0.0.0.0/0 7",
    ),
    (
        NOTHING,
        "{interface: eth0, addresses: [192.0.2.5/32], routes: [{network: 0.0.0.0/0, gateway: 10.0.0.1}]}",
        "eth0 up, eth0 +192.0.2.5/32, eth0 +route 10.0.0.1/32 0, eth0 +route 0.0.0.0/0 0",
    ),
    (
        NOTHING,
        "{interface: eth0, addresses: ['fd00::5/128'], routes: [{network: '::/0', gateway: 'fd01::1'}]}",
        "eth0 up, eth0 +fd00::5/128, eth0 +route fd01::1/128 1024, eth0 +route ::/0 1024",
    ),
    (
        NOTHING,
        "{interface: eth0, addresses: ['fd00::5/128'], routes: [{network: '::/0', gateway: 'fe80::1'}]}",
        "eth0 up, eth0 +fd00::5/128, eth0 +route ::/0 1024",
    ),
    ("", "{interface: eth0, dhcp: true}", "eth1 slaac false, eth1 down, eth2 slaac false, eth2 down"),
    ("{interface: eth0, mtu: 9000}", "{interface: eth0}", "eth0 mtu 1500"),
    // Device selectors.
    (NOTHING, "{deviceSelector: {driver: 'ig*'}}", "eth0 up, eth1 up"),
    (NOTHING, "{deviceSelector: {driver: igb, busPath: '*.1'}}", "eth1 up"),
    (NOTHING, "{deviceSelector: {hardwareAddr: '02:00:00:00:00:02'}}", "eth2 up"),
    (NOTHING, "{deviceSelector: {driver: igb}, mtu: 9000}, {interface: eth0}", "eth1 mtu 9000, eth1 up, eth0 up"),
    // Bonds, VLANs and bridges.
    (NOTHING, BOND, "bond0 create, bond0 up, eth1 join, eth0 join"),
    (BOND, "{interface: bond0, bond: {mode: 802.3ad, interfaces: [eth1, eth2]}}", "eth0 leave, eth0 down, eth2 join"),
    (
        BOND,
        "{interface: bond0, bond: {mode: active-backup, interfaces: [eth0, eth1], primary: eth1}}",
        "bond0 delete, eth0 leave, eth1 leave, bond0 create, bond0 up, eth0 join, eth1 join, bond0 primary",
    ),
    (BOND, "{interface: eth0}", "bond0 delete, eth1 leave, eth1 down, eth0 leave"),
    (
        NOTHING,
        "{deviceSelector: {driver: '*'}}, {interface: b, bond: {mode: 802.3ad, deviceSelectors: [{driver: igb}]}}",
        "b create, eth2 up, b up, eth0 join, eth1 join",
    ),
    (
        NOTHING,
        "{interface: eth0, mtu: 9000, vlans: [{vlanId: 7, addresses: [10.7.0.5/24]}]}",
        "eth0.7 create, eth0 mtu 9000, eth0 up, eth0.7 mtu 9000, eth0.7 up, eth0.7 +10.7.0.5/24",
    ),
    (
        "{interface: eth0, vlans: [{vlanId: 7}, {vlanId: 8}]}",
        "{interface: eth0, vlans: [{vlanId: 8}]}",
        "eth0.7 delete",
    ),
    (
        STATIC,
        "{interface: br0, mtu: 9000, addresses: [10.0.0.5/24], bridge: {interfaces: [eth0]}}",
        "br0 create, eth0 mtu 9000, eth0 -10.0.0.5/24, eth0 -route 0.0.0.0/0 0, \
         br0 mtu 9000, br0 up, br0 hardwareaddress, eth0 join, br0 +10.0.0.5/24",
    ),
];

#[test]
fn a_change_takes_only_the_necessary_steps() {
    for (before, after, expected) in CHANGES {
        let mut model = Model::new();
        model.settle(before);
        assert_eq!(model.settle(after).0, *expected, "from {before} to {after}");
        // Removing the configuration must undo everything.
        model.settle(NOTHING);
        assert_eq!(model.record, Record::default(), "after {after}");
    }
}

#[test]
fn items_that_cannot_be_applied_are_named() {
    for (interfaces, expected) in [
        ("{interface: eth7}", "eth7: there is no such link"),
        ("{deviceSelector: {driver: bnxt_en}}", "selector {driver: bnxt_en}: no unused NIC matches"),
        (
            "{deviceSelector: {driver: igb}, addresses: [10.0.0.5/24]}",
            "selector {driver: igb}: several NICs match, but only eth0 can have the static addresses",
        ),
        ("{interface: eth1, bridge: {interfaces: [eth0]}}", "eth1: another link has this name"),
        (
            "{interface: b, bond: {mode: active-backup, deviceSelectors: [{driver: igb}], primary: eth2}}",
            "b: the primary eth2 is not among its members",
        ),
    ] {
        let (steps, plan) = Model::new().settle(&format!("{interfaces}, {{interface: eth2}}"));
        assert_eq!(plan.problems.iter().map(ToString::to_string).collect::<Vec<_>>(), [expected]);
        assert!(steps.contains("eth2 up"), "{steps}");
    }
}

#[test]
fn what_other_programs_have_configured_is_kept() {
    let mut model = Model::new();
    model.settle(&format!("{STATIC}, {{interface: br0, bridge: {{interfaces: [eth1]}}}}"));
    let bridge = model.kernel.named("br0").unwrap().index;
    // Other programs add a bridge port, an address and a route.
    let pod = Link { index: 50, name: "veth1".into(), up: true, mtu: 1400, master: Some(bridge), ..Link::default() };
    model.kernel.links.push(pod);
    model.kernel.addresses.push(address(1, "10.0.0.200/32"));
    model.kernel.routes.push(Route::new("10.244.1.0/24".parse().unwrap(), "10.0.0.6".parse().ok(), Some(1)));
    let (steps, _) = model.settle("{interface: eth0}, {interface: br0, bridge: {interfaces: [eth1]}}");
    assert_eq!(steps, "eth0 -10.0.0.5/24, eth0 -route 0.0.0.0/0 0");
}

#[test]
fn a_lease_is_kept_when_the_carrier_is_lost_or_other_settings_change() {
    const DHCP: &str = "{deviceSelector: {driver: igb}, dhcp: true, slaac: false}";
    let mut model = Model::new();
    let (_, plan) = model.settle(DHCP);
    model.lease(&plan, "10.0.0.5/24");
    // 1024 is also the default metric of routes from DHCP. Only the first link gets the default route.
    assert_eq!(model.settle(DHCP).0, "eth0 +10.0.0.5/24, eth1 +10.0.0.5/24, eth0 +route 0.0.0.0/0 1024");
    // eth0 loses its carrier. The default route moves to eth1 and the DHCP client of eth0 stops, but both leases stay.
    model.kernel.links[0].carrier = false;
    let (steps, plan) = model.settle(DHCP);
    assert_eq!(steps, "eth0 -route 0.0.0.0/0 1024, eth1 +route 0.0.0.0/0 1024");
    assert_eq!((plan.clients.len(), plan.record.bindings.len()), (1, 2));
    let (steps, _) = model.settle("{interface: eth1, dhcp: true, slaac: false, dhcpOptions: {routeMetric: 5}}");
    assert_eq!(steps, "eth0 down, eth0 -10.0.0.5/24, eth1 -route 0.0.0.0/0 1024, eth1 +route 0.0.0.0/0 5");
}

#[test]
fn routes_wait_for_the_lease_and_reach_a_gateway_outside_it() {
    const DHCP: &str = "{interface: eth0, dhcp: true, routes: [{network: 10.9.0.0/16, gateway: 10.0.0.1}]}";
    let mut model = Model::new();
    let (steps, plan) = model.settle(DHCP);
    assert_eq!(steps, "eth0 slaac true, eth0 up");
    model.lease(&plan, "192.0.2.5/32");
    // The gateway 10.0.0.1 is outside the leased /32, so a route to the gateway itself comes first.
    let routes = "eth0 +route 10.0.0.1/32 1024, eth0 +route 0.0.0.0/0 1024, eth0 +route 10.9.0.0/16 0";
    assert_eq!(model.settle(DHCP).0, format!("eth0 +192.0.2.5/32, {routes}"));
}

#[test]
fn virtual_functions_are_taken_only_by_name_or_exact_address() {
    for (interfaces, expected) in [
        ("", &["eth0", "eth2"][..]),
        ("{deviceSelector: {driver: igb}}", &["eth0"]),
        ("{deviceSelector: {busPath: '0000:03:*'}}", &["eth0", "eth2"]),
        ("{deviceSelector: {busPath: '0000:03:00.1'}}", &["eth1"]),
        ("{deviceSelector: {hardwareAddr: '02:00:00:00:00:01'}}", &["eth1"]),
        ("{interface: eth1}", &["eth1"]),
    ] {
        let mut model = Model::new();
        // Index 2 is eth1.
        model.kernel.nics.get_mut(&2).unwrap().is_virtual_function = true;
        let names: Vec<String> = model.settle(interfaces).1.wanted.into_iter().map(|link| link.name).collect();
        assert_eq!(names, expected, "{interfaces}");
    }
}

#[test]
fn a_nic_with_virtual_functions_stays_up() {
    let mut model = Model::new();
    // Index 1 is eth0.
    model.kernel.nics.get_mut(&1).unwrap().has_virtual_functions = true;
    model.settle("{interface: eth0}, {interface: eth1}");
    assert_eq!(model.settle(NOTHING).0, "eth1 down");
}
