//! The inputs of one family's rules other than Services. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink::nftables::Family;

use crate::config::Config;
use crate::node::Node;

/// The address families, each with a table of its own, and their names in the API.
pub const FAMILIES: [(Family, &str); 2] = [(Family::Ip, "IPv4"), (Family::Ip6, "IPv6")];

/// The state of the node and the cluster that changes rarely.
#[derive(Clone, Debug, Default)]
pub struct NodeState {
    pub node: Node,
    /// The ranges of all ServiceCIDR objects.
    pub service_cidrs: Vec<IpNet>,
    /// Those of the ServiceCIDR `kubernetes`, which the API server takes from the machine configuration.
    pub configured_service_cidrs: Vec<IpNet>,
    /// The machine's addresses that others can dial. Only read if nodePortAddresses names ranges.
    pub local_addresses: Vec<IpAddr>,
}

/// A change of any of these rebuilds the family's table. Ranges do not overlap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub family: Family,
    /// The sources that count as pods; empty if they are unknown.
    pub pod_cidrs: Vec<IpNet>,
    pub service_cidrs: Vec<IpNet>,
    /// The ranges that cannot contain a machine's address.
    pub configured_service_cidrs: Vec<IpNet>,
    /// The node's primary address, once the kubelet has reported it.
    pub node_address: Option<IpAddr>,
    pub node_port_addresses: BTreeSet<IpAddr>,
    pub zone: String,
    pub masquerades_all: bool,
    pub masquerade_mark: u32,
    pub drops_invalid: bool,
}

impl Network {
    pub fn new(family: Family, config: &Config, node_state: &NodeState) -> Self {
        let NodeState { node, service_cidrs, configured_service_cidrs, local_addresses } = node_state;
        let is_ours = |address: &IpAddr| Family::of(*address) == family && !address.is_loopback();
        let ranges = |all: &[IpNet]| {
            IpNet::aggregate(&all.iter().copied().filter(|range| Family::of(range.addr()) == family).collect())
        };
        // Unused addresses of a Service range are dropped, which would cut the machine off from its own network.
        let is_disjoint = |range: &IpNet| !node.addresses.iter().any(|address| range.contains(address));
        let disjoint = |all: &[IpNet]| ranges(&all.iter().copied().filter(is_disjoint).collect::<Vec<_>>());
        let node_address = config.bind_address.iter().chain(&node.addresses).copied().find(is_ours);
        let is_selected = |address: &IpAddr| config.node_port_ranges.iter().any(|range| range.contains(address));
        let selected = local_addresses.iter().copied().filter(is_ours).filter(is_selected);
        Network {
            family,
            pod_cidrs: ranges(if config.detects_by_node_cidr { &node.pod_cidrs } else { &config.cluster_cidrs }),
            service_cidrs: disjoint(service_cidrs),
            configured_service_cidrs: disjoint(configured_service_cidrs),
            node_address,
            node_port_addresses: selected.chain(node_address.filter(|_| config.has_primary_node_ports)).collect(),
            zone: node.zone.clone(),
            masquerades_all: config.masquerades_all,
            masquerade_mark: 1 << config.masquerade_bit,
            // In liberal mode, conntrack translates late packets instead of calling them invalid.
            drops_invalid: !config.conntrack.is_tcp_liberal,
        }
    }

    pub fn has(&self, address: IpAddr) -> bool {
        Family::of(address) == self.family
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_ports_are_served_on_the_selected_addresses() {
        let addresses = |texts: &str| texts.split_whitespace().map(|text| text.parse().unwrap()).collect::<Vec<_>>();
        let node_state = NodeState {
            node: Node { addresses: addresses("192.0.2.1 fd00::1 203.0.113.1"), ..Node::default() },
            local_addresses: addresses("127.0.0.1 192.0.2.1 198.51.100.1 fd00::1 fd01::1"),
            ..NodeState::default()
        };
        for (flag, expected) in [
            ("--nodeport-addresses=primary", "192.0.2.1 fd00::1"),
            ("--bind-address=198.51.100.1", "198.51.100.1 fd00::1"),
            ("--bind-address=0.0.0.0", "192.0.2.1 fd00::1"),
            ("--nodeport-addresses=0.0.0.0/0,::/0", "192.0.2.1 198.51.100.1 fd00::1 fd01::1"),
            ("--nodeport-addresses=all", "192.0.2.1 198.51.100.1 fd00::1 fd01::1"),
            ("--nodeport-addresses=primary,198.51.100.0/24", "192.0.2.1 198.51.100.1 fd00::1"),
            ("--nodeport-addresses=198.51.100.0/24", "198.51.100.1"),
        ] {
            let config = Config::new(["kube-proxy", "--kubeconfig=k", flag].map(str::to_owned).to_vec()).unwrap();
            let networks = FAMILIES.map(|(family, _)| Network::new(family, &config, &node_state));
            let served: Vec<IpAddr> = networks.into_iter().flat_map(|network| network.node_port_addresses).collect();
            assert_eq!(served, addresses(expected), "{flag}");
        }
    }
}
