//! Computes this node's desired network state from the Node objects. Pure.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net};
use netlink::{Route, RouteEntry};
use serde_json::{Value, json};

use super::routes::NodeRoute;
use crate::INTERFACE_PREFIX;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// This node's pod CIDR, once allocated.
    pub subnet: Option<Ipv4Net>,
    /// The node's InternalIP address.
    pub node_address: Option<Ipv4Addr>,
    /// Routes to the pod CIDRs of other nodes, via those nodes.
    pub routes: Vec<NodeRoute>,
}

/// Computes the plan of `node_name` from all Nodes. Only subnets inside the cluster's range are routed, each to one
/// node.
pub fn plan(nodes: &[Arc<Value>], node_name: &str, cluster: Ipv4Net) -> Plan {
    let mut plan = Plan::default();
    for node in nodes {
        let (subnet, address) = (subnet(node), internal_address(node));
        let name = node["metadata"]["name"].as_str().unwrap_or_default();
        if name == node_name {
            plan.subnet = subnet;
            plan.node_address = address;
        } else if let (Some(subnet), Some(address)) = (subnet, address)
            && cluster.contains(&subnet)
        {
            let route = Route::new(IpNet::V4(subnet), Some(IpAddr::V4(address)), None);
            plan.routes.push(NodeRoute { node: name.to_owned(), route });
        }
    }
    plan.routes.sort_by(|a, b| (a.route.destination, &a.node).cmp(&(b.route.destination, &b.node)));
    plan.routes.dedup_by_key(|route| route.route.destination);
    plan
}

impl Plan {
    /// Renders the CNI conflist; `None` until the node has a pod CIDR.
    pub fn cni_configuration(&self, service_range: Ipv4Net) -> Option<String> {
        let subnet = self.subnet?;
        let list = json!({
            "cniVersion": "1.0.0",
            "name": "corten",
            "plugins": [{"type": "corten-cni", "subnet": subnet, "nodeAddress": self.node_address,
                         "serviceRange": service_range, "capabilities": {"portMappings": true}}],
        });
        Some(list.to_string())
    }
}

/// Selects gateway routes inside the cluster CIDR that the plan does not contain. This includes the old route to a node
/// that changed its address, if the kernel rejects the new one.
pub fn stale_routes(present: &[RouteEntry], plan: &Plan, cluster: Ipv4Net) -> Vec<Route> {
    let desired: HashSet<_> = plan.routes.iter().map(|route| (route.route.destination, route.route.gateway)).collect();
    let ours = |entry: &&RouteEntry| match entry.destination {
        IpNet::V4(destination) => entry.gateway.is_some() && cluster.contains(&destination),
        IpNet::V6(_) => false,
    };
    let stale = present.iter().filter(ours).filter(|entry| !desired.contains(&(entry.destination, entry.gateway)));
    stale.map(|entry| Route::new(entry.destination, entry.gateway, entry.interface)).collect()
}

/// Builds the nftables rules for what pods send. Traffic to outside the cluster is masqueraded, since nobody outside
/// can route to pods.
///
/// Packets with a spoofed source are dropped by strict reverse path filtering (RFC 3704), before connection tracking
/// could take a forged reset or reply for a part of somebody's connection. The kernel's own `rp_filter` runs later, and
/// is skipped for connected UDP sockets of the node.
pub fn rules(cluster: Ipv4Net) -> String {
    format!(
        "table ip corten-pod-network\n\
         delete table ip corten-pod-network\n\
         table ip corten-pod-network {{\n\
         \tchain reverse-path {{\n\
         \t\ttype filter hook prerouting priority raw; policy accept;\n\
         \t\tiifname \"{INTERFACE_PREFIX}*\" fib saddr . iif oif 0 counter drop\n\
         \t}}\n\
         \tchain postrouting {{\n\
         \t\ttype nat hook postrouting priority srcnat; policy accept;\n\
         \t\tip saddr {cluster} ip daddr != {cluster} ip daddr != 224.0.0.0/4 masquerade\n\
         \t}}\n\
         }}\n"
    )
}

fn subnet(node: &Value) -> Option<Ipv4Net> {
    let spec = &node["spec"];
    let listed = spec["podCIDRs"].as_array().into_iter().flatten().filter_map(Value::as_str);
    listed.chain(spec["podCIDR"].as_str()).find_map(|text| text.parse().ok())
}

fn internal_address(node: &Value) -> Option<Ipv4Addr> {
    let addresses = node["status"]["addresses"].as_array().into_iter().flatten();
    addresses
        .filter(|address| address["type"] == "InternalIP")
        .find_map(|address| address["address"].as_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, subnet: &str, address: &str) -> Arc<Value> {
        Arc::new(json!({
            "metadata": {"name": name}, "spec": {"podCIDR": subnet},
            "status": {"addresses": [{"type": "Hostname", "address": name}, {"type": "InternalIP", "address": address}]},
        }))
    }

    #[test]
    fn other_nodes_are_routed_and_foreign_ranges_are_not() {
        let nodes = [
            node("a", "10.244.0.0/24", "192.0.2.1"),
            node("b", "10.244.1.0/24", "192.0.2.2"),
            node("c", "203.0.113.0/24", "192.0.2.3"),
            node("d", "", "192.0.2.4"),
            node("e", "10.244.1.0/24", "192.0.2.5"),
        ];
        let plan = plan(&nodes, "a", "10.244.0.0/16".parse().unwrap());
        assert_eq!(plan.subnet, "10.244.0.0/24".parse().ok());
        let via = "192.0.2.2".parse().ok();
        let route = Route::new("10.244.1.0/24".parse().unwrap(), via, None);
        assert_eq!(plan.routes, [NodeRoute { node: "b".to_owned(), route }], "of b and e the first has the subnet");
        let configuration = plan.cni_configuration("10.96.0.0/12".parse().unwrap()).unwrap();
        assert!(configuration.contains("\"nodeAddress\":\"192.0.2.1\""), "{configuration}");
    }

    #[test]
    fn only_our_own_leftovers_are_stale() {
        let cluster = "10.244.0.0/16".parse().unwrap();
        let entry = |destination: &str, gateway: Option<&str>| RouteEntry {
            destination: destination.parse().unwrap(),
            gateway: gateway.map(|g| g.parse().unwrap()),
            interface: Some(2),
            source: None,
            metric: 0,
            protocol: 4,
        };
        let present = [
            entry("0.0.0.0/0", Some("192.0.2.254")),
            entry("10.244.0.5/32", None),
            entry("10.244.7.0/24", Some("192.0.2.7")),
            entry("10.244.8.0/24", Some("192.0.2.8")),
            entry("10.244.9.0/24", Some("192.0.2.9")),
        ];
        let nodes = [node("h", "10.244.8.0/24", "192.0.2.8"), node("i", "10.244.9.0/24", "198.51.100.9")];
        let stale = stale_routes(&present, &plan(&nodes, "a", cluster), cluster);
        let stale: Vec<String> = stale.iter().map(|route| route.destination.to_string()).collect();
        assert_eq!(stale, ["10.244.7.0/24", "10.244.9.0/24"], "a node that is gone, and one that has moved");
    }
}
