//! Computes the routes to other nodes' pods, and their difference from the kernel's. Pure.

use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink::{Route, RouteEntry};

use super::plan::{NextHop, Peer, Plan};
use super::tunnels::{self, VXLAN, WIREGUARD};
use super::underlay::KernelState;
use crate::family::Family;

/// The origin (rtm_protocol) that distinguishes our routes to other nodes from an administrator's. The number is
/// unassigned. Earlier releases left no routes without it, since an upgrade reboots.
pub const PROTOCOL: u8 = 67;

/// The route to one of another node's pod CIDRs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRoute<'a> {
    pub peer: &'a Peer,
    pub route: Route,
}

impl NodeRoute<'_> {
    /// Returns whether the route needs the flag `onlink`. An IPv6 link-local gateway does not.
    pub fn is_onlink(&self) -> bool {
        matches!(self.peer.next_hop, NextHop::Vxlan { .. }) && self.route.destination.addr().is_ipv4()
    }
}

/// Lists the routes of the plan, except those through a tunnel that does not exist and those left to a router.
///
/// Through a tunnel, the node's own connections start from its address in its pod CIDR, so that the replies take the
/// tunnel too.
pub fn desired<'a>(plan: &'a Plan, kernel: &KernelState) -> Vec<NodeRoute<'a>> {
    let [vxlan, wireguard] = [VXLAN, WIREGUARD].map(|name| kernel.named(name).map(|link| link.index));
    let on_link = kernel.routes.iter().filter(|entry| entry.gateway.is_none() && entry.interface.is_some());
    let on_link: Vec<IpNet> = on_link.map(|entry| entry.destination).filter(|net| net.prefix_len() > 0).collect();
    let needs_route = |address: &IpAddr| !plan.has_routed_underlay || on_link.iter().any(|net| net.contains(address));
    let route = |peer: &'a Peer, subnet: IpNet| {
        let family = Family::of(subnet.addr());
        let inside = family.network(&plan.subnets).map(tunnels::address);
        let (gateway, interface, source) = match peer.next_hop {
            NextHop::Direct => {
                (Some(family.pick(&peer.addresses).filter(needs_route)?), None, family.pick(&plan.addresses))
            }
            NextHop::Vxlan { .. } => (Some(tunnels::gateway(subnet, &peer.subnets)), Some(vxlan?), inside),
            NextHop::Wireguard { .. } => (None, Some(wireguard?), inside),
        };
        Some(NodeRoute { peer, route: Route { source, ..Route::new(subnet, gateway, interface) } })
    };
    plan.peers.iter().flat_map(|peer| peer.subnets.iter().filter_map(move |subnet| route(peer, *subnet))).collect()
}

/// The kernel's routes by destination.
pub struct RouteIndex<'a>(HashMap<IpNet, Vec<&'a RouteEntry>>);

impl<'a> RouteIndex<'a> {
    pub fn new(kernel: &'a KernelState) -> Self {
        let mut present = RouteIndex(HashMap::new());
        kernel.routes.iter().for_each(|entry| present.0.entry(entry.destination).or_default().push(entry));
        present
    }

    pub fn has(&self, route: &Route) -> bool {
        let same = self.0.get(&route.destination).into_iter().flatten();
        { same }.any(|entry| has_next_hop_of(entry, route) && entry.source == route.source)
    }
}

fn has_next_hop_of(entry: &RouteEntry, route: &Route) -> bool {
    entry.gateway == route.gateway && (route.interface.is_none() || entry.interface == route.interface)
}

/// Selects our routes to other nodes' pods that are not desired. This includes the old route to a node that has moved,
/// if the kernel rejects the new one.
pub fn stale(kernel: &KernelState, desired: &[NodeRoute<'_>], cluster: &[IpNet]) -> Vec<Route> {
    let desired: HashMap<IpNet, &Route> = desired.iter().map(|each| (each.route.destination, &each.route)).collect();
    let is_ours = |entry: &&RouteEntry| {
        entry.protocol == PROTOCOL && cluster.iter().any(|range| range.contains(&entry.destination))
    };
    let is_stale = |entry: &&RouteEntry| !desired.get(&entry.destination).is_some_and(|r| has_next_hop_of(entry, r));
    kernel.routes.iter().filter(is_ours).filter(is_stale).cloned().map(Route::from).collect()
}

#[cfg(test)]
mod tests {
    use netlink::Link;

    use super::super::announcement::Encapsulation;
    use super::super::plan::tests::{DUAL, MIXED, networks, planned};
    use super::*;

    /// RTPROT_STATIC, which the routes of machined and of the CNI plugin have.
    const STATIC: u8 = 4;

    fn kernel(tunnels: &[&str]) -> KernelState {
        let link = |(name, index): (&&str, u32)| Link { index, name: (*name).to_owned(), ..Link::default() };
        KernelState { links: tunnels.iter().zip(7..).map(link).collect(), ..KernelState::default() }
    }

    #[test]
    fn each_path_has_its_routes() {
        let plan = planned(DUAL, &MIXED, 1500, None);
        let describe = |each: &NodeRoute<'_>| {
            let Route { destination, gateway, interface, source, .. } = each.route;
            let gateway = gateway.map(|ip| ip.to_string()).unwrap_or_default();
            let source = source.unwrap();
            format!("{destination} via {gateway} dev {interface:?} src {source} {}", each.is_onlink())
        };
        let expected = [
            "10.244.1.0/24 via 192.0.2.2 dev None src 192.0.2.1 false",
            "fd00:244:0:1::/64 via fd00:1::2 dev None src fd00:1::1 false",
            "10.244.2.0/24 via 10.244.2.1 dev Some(7) src 10.244.0.1 true",
            "fd00:244:0:2::/64 via fe80::e18:a:f402 dev Some(7) src fd00:244::1 false",
            "10.244.3.0/24 via  dev Some(8) src 10.244.0.1 false",
            "fd00:244:0:3::/64 via  dev Some(8) src fd00:244::1 false",
        ];
        assert_eq!(desired(&plan, &kernel(&[VXLAN, WIREGUARD])).iter().map(describe).collect::<Vec<_>>(), expected);
        assert_eq!(desired(&plan, &kernel(&[VXLAN])).len(), 4, "a missing tunnel stops no other route");
    }

    #[test]
    fn without_encapsulation_distant_nodes_are_left_to_the_router() {
        let mut kernel = kernel(&[]);
        let table = [("0.0.0.0/0", ""), ("192.0.2.0/24", ""), ("fd00:1::/64", ""), ("198.51.100.0/24", "192.0.2.254")];
        kernel.routes.extend(table.map(|(destination, gateway)| RouteEntry {
            destination: destination.parse().unwrap(),
            gateway: gateway.parse().ok(),
            interface: Some(2),
            source: None,
            metric: 0,
            protocol: STATIC,
        }));
        let mut rows = MIXED;
        (rows[0].3, rows[2].3) = (Encapsulation::None, Encapsulation::None);
        let plan = planned(DUAL, &rows[..3], 1500, None);
        let peers: Vec<&str> = desired(&plan, &kernel).into_iter().map(|each| &*each.peer.name).collect();
        assert_eq!(peers, ["b", "b"]);
        assert!(plan.refused.is_empty(), "{:?}", plan.refused);
    }

    #[test]
    fn only_our_own_leftovers_are_stale() {
        let mut kernel = kernel(&[VXLAN, WIREGUARD]);
        let table = [
            ("0.0.0.0/0", "192.0.2.254", 2, STATIC, false, "the default route"),
            ("10.244.0.5/32", "", 3, STATIC, false, "a local pod"),
            ("10.244.1.0/24", "192.0.2.2", 2, PROTOCOL, false, "a right route with another source"),
            ("10.244.2.0/24", "198.51.100.3", 2, PROTOCOL, true, "a node that has moved"),
            ("10.244.3.0/24", "", 8, PROTOCOL, false, "a peer of WireGuard"),
            ("10.244.0.0/16", "192.0.2.253", 2, STATIC, false, "an administrator's to all pods"),
            ("10.244.7.0/24", "192.0.2.253", 2, STATIC, false, "an administrator's to one node"),
            ("203.0.113.0/24", "192.0.2.8", 2, PROTOCOL, false, "another program's with our number"),
            ("10.244.8.0/24", "192.0.2.8", 2, 12, false, "a routing daemon's"),
            ("fd00:244:0:9::/64", "", 8, PROTOCOL, true, "a node that is gone"),
        ];
        kernel.routes.extend(table.map(|(destination, gateway, interface, protocol, ..)| RouteEntry {
            destination: destination.parse().unwrap(),
            gateway: gateway.parse().ok(),
            interface: Some(interface),
            source: None,
            metric: 0,
            protocol,
        }));
        let plan = planned(DUAL, &MIXED, 1500, None);
        let desired = desired(&plan, &kernel);
        let stale = stale(&kernel, &desired, &networks(DUAL));
        for (destination, .., expected, name) in table {
            assert_eq!(stale.iter().any(|route| route.destination.to_string() == destination), expected, "{name}");
        }
        assert!(!RouteIndex::new(&kernel).has(&desired[0].route));
        kernel.routes[2].source = desired[0].route.source;
        assert!(RouteIndex::new(&kernel).has(&desired[0].route));
    }
}
