//! Assigns each frontend (address, protocol and port) to one service port. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use netlink::Protocol;

use crate::services::ServicePort;

/// An address, a protocol and a port that packets are sent to.
pub type Frontend = (Ipv4Addr, Protocol, u16);

/// The kind of frontend, which determines the traffic policy that applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// To the cluster IP.
    Internal,
    /// To a node port or an external IP.
    External,
    /// To an address of a load balancer, which may have source ranges.
    LoadBalancer,
}

/// Maps each frontend to the index of its service port. nftables map keys must be unique, so conflicts are resolved
/// here: cluster IPs win, and otherwise the older Service does.
pub fn frontends(ports: &[ServicePort], node_address: Option<Ipv4Addr>) -> BTreeMap<Frontend, (usize, Traffic)> {
    let mut found = BTreeMap::new();
    let mut claim = |frontend, owner| {
        found.entry(frontend).or_insert(owner);
    };
    for (index, port) in ports.iter().enumerate() {
        claim((port.cluster_ip, port.protocol, port.port), (index, Traffic::Internal));
    }
    for (index, port) in ports.iter().enumerate() {
        if let (Some(address), Some(node_port)) = (node_address, port.node_port) {
            claim((address, port.protocol, node_port), (index, Traffic::External));
        }
    }
    for (index, port) in ports.iter().enumerate() {
        for ip in &port.load_balancer_ips {
            claim((*ip, port.protocol, port.port), (index, Traffic::LoadBalancer));
        }
        for ip in &port.external_ips {
            claim((*ip, port.protocol, port.port), (index, Traffic::External));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::tests::port;

    #[test]
    fn every_address_has_one_owner() {
        let (ours, node, taken) = ([10, 96, 0, 1].into(), [192, 0, 2, 1].into(), [192, 0, 2, 9].into());
        let api = ServicePort { cluster_ip: ours, external_ips: vec![taken], ..port(&[2]) };
        let thief = ServicePort {
            cluster_ip: [10, 96, 0, 2].into(),
            external_ips: vec![ours, taken, node],
            node_port: Some(30080),
            ..port(&[3])
        };
        let found = frontends(&[api, thief], Some(node));
        let owner = |address, port| found.get(&(address, Protocol::Tcp, port)).copied();
        assert_eq!(owner(ours, 80), Some((0, Traffic::Internal)));
        assert_eq!(owner(taken, 80), Some((0, Traffic::External)), "the older Service keeps the address");
        assert_eq!(owner(node, 80), Some((1, Traffic::External)));
        assert_eq!(owner(node, 30080), Some((1, Traffic::External)));
        assert_eq!(found.len(), 5);
    }
}
