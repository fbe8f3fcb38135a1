//! Finds free pod CIDRs. Pure.

use apimachinery::tree;
use ipnet::IpNet;
use serde_json::Value;

use crate::config::ClusterCidr;

/// Finds the lowest node-sized subnet that overlaps none of `taken`.
fn lowest_free(cidr: &ClusterCidr, taken: &[IpNet]) -> Option<IpNet> {
    let mut subnets = cidr.network.subnets(cidr.node_mask_size).ok()?;
    let mut taken: Vec<_> = taken.iter().map(|cidr| (cidr.network(), cidr.broadcast())).collect();
    taken.sort_unstable();
    let mut taken = taken.into_iter().peekable();
    // Both ascend, so each range is passed once.
    subnets.find(|subnet| {
        while taken.next_if(|(_, end)| *end < subnet.network()).is_some() {}
        taken.peek().is_none_or(|(start, _)| subnet.broadcast() < *start)
    })
}

/// Returns the pod CIDRs that are allocated to a node.
pub fn ranges_of(node: &Value) -> Vec<String> {
    tree::items(node, &["spec", "podCIDRs"]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

/// Picks a free CIDR of each family, from the first network that has one. Returns `None` if a family is exhausted.
pub fn choose(networks: &[ClusterCidr], taken: &[String]) -> Option<Vec<String>> {
    let taken: Vec<IpNet> = taken.iter().filter_map(|text| text.parse().ok()).collect();
    let is_primary = |cidr: &&ClusterCidr| cidr.network.addr().is_ipv4() == networks[0].network.addr().is_ipv4();
    let (primary, secondary): (Vec<_>, Vec<_>) = networks.iter().partition(is_primary);
    let families = [primary, secondary].into_iter().filter(|family| !family.is_empty());
    families.map(|family| Some(family.into_iter().find_map(|cidr| lowest_free(cidr, &taken))?.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocates_lowest_free_cidr() {
        let cases: &[(&str, &[&str], Option<&str>)] = &[
            ("10.244.0.0/16", &[], Some("10.244.0.0/24")),
            ("10.244.0.0/16", &["10.244.0.0/24", "10.244.2.0/24"], Some("10.244.1.0/24")),
            ("10.244.0.0/16", &["10.244.0.0/23"], Some("10.244.2.0/24")),
            ("10.244.0.0/23", &["10.244.0.0/24", "10.244.1.0/24"], None),
            ("10.244.8.0/24", &[], Some("10.244.8.0/24")),
            ("10.244.3.7/16", &["10.244.0.128/25", "::/0"], Some("10.244.1.0/24")),
            (
                "10.244.0.0/16",
                &["10.244.2.0/24", "10.244.0.0/22", "10.244.0.0/24", "10.0.0.0/16"],
                Some("10.244.4.0/24"),
            ),
            ("fd00::/48", &["fd00::/64"], Some("fd00:0:0:1::/64")),
        ];
        for (network, taken, expected) in cases {
            let taken: Vec<String> = taken.iter().map(|t| (*t).to_owned()).collect();
            let node_mask_size = if network.contains(':') { 64 } else { 24 };
            let got = choose(&[ClusterCidr { network: network.parse().unwrap(), node_mask_size }], &taken);
            assert_eq!(got, expected.map(|e| vec![e.to_owned()]), "{network} without {taken:?}");
        }
    }

    #[test]
    fn a_later_network_serves_when_those_of_its_family_are_full() {
        let networks = [("fd00::/63", 64), ("10.0.0.0/24", 24), ("10.9.0.0/24", 24)]
            .map(|(network, node_mask_size)| ClusterCidr { network: network.parse().unwrap(), node_mask_size });
        let mut taken = Vec::new();
        for expected in [["fd00::/64", "10.0.0.0/24"], ["fd00:0:0:1::/64", "10.9.0.0/24"]] {
            taken.extend(choose(&networks, &taken).unwrap());
            assert!(taken.ends_with(&expected.map(str::to_owned)), "{taken:?}");
        }
        assert_eq!(choose(&networks, &taken), None);
    }
}
