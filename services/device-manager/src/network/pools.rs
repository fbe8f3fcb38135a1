//! Chooses the addresses of a card from the pools of its class. Pure.
//!
//! Nodes never talk to each other about addresses: each hands out only its own block of a pool.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use device_api::{AddressPool, Share};
use ipnet::IpNet;

/// The reason why a pool gives no address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error(
        "the pool {0} is divided by pod CIDR, but none is known for this node inside the cluster's pod subnet; \
         give each machine a range of its own, with addressesPerNode: all"
    )]
    NoIndex(IpNet),
    #[error(
        "the pool {subnet} has addresses for {nodes} nodes, but this node has the pod CIDR number {number}; \
         widen its range or lower addressesPerNode"
    )]
    BeyondRange { subnet: IpNet, nodes: u128, number: u128 },
    #[error("this node's addresses of the pool {subnet}, {first} to {last}, are all in use")]
    Exhausted { subnet: IpNet, first: IpAddr, last: IpAddr },
    #[error("the pool {0} overlaps another that is divided differently; give both the same range and addressesPerNode")]
    Overlap(IpNet),
}

/// Everything that limits the choice on one node.
pub struct Allocator<'a> {
    /// The pools of all classes.
    pub pools: &'a [AddressPool],
    /// The result of [`node_index`].
    pub node: Option<u128>,
    /// The addresses of all cards in pods.
    pub used: Vec<IpAddr>,
}

impl Allocator<'_> {
    /// Takes the first free address of the node's block, looking at the `preferred` ones first.
    pub fn allocate(&mut self, pool: &AddressPool, preferred: &[IpNet]) -> Result<IpNet, Error> {
        let subnet = pool.subnet;
        if self.pools.iter().any(|other| collide(pool, other)) {
            return Err(Error::Overlap(subnet));
        }
        let (first, last) = block(pool, self.node)?;
        let in_family = |number| address(subnet, number);
        let lowest = in_family(first);
        let highest = in_family(last);
        let preferred = preferred.iter().map(IpNet::addr).filter(|address| (lowest..=highest).contains(address));
        let is_gateway = |address: &IpAddr| self.pools.iter().chain([pool]).any(|pool| pool.gateway == Some(*address));
        let mut candidates = preferred.chain((first..=last).map(in_family));
        let free = candidates.find(|address| !self.used.contains(address) && !is_gateway(address));
        self.used.extend(free);
        let free = free.and_then(|address| IpNet::new(address, subnet.prefix_len()).ok());
        free.ok_or(Error::Exhausted { subnet, first: lowest, last: highest })
    }
}

/// Returns the position of a node's pod CIDR among all of its size in the cluster's subnets of its family, from 0.
pub fn node_index(pod_cidr: IpNet, cluster: &[IpNet]) -> Option<u128> {
    let at = cluster.iter().position(|subnet| subnet.contains(&pod_cidr))?;
    let earlier = cluster[..at].iter().filter(|subnet| subnet.max_prefix_len() == pod_cidr.max_prefix_len());
    let before: u128 = earlier.map(|subnet| 1 << pod_cidr.prefix_len().saturating_sub(subnet.prefix_len())).sum();
    let host_bits = pod_cidr.max_prefix_len() - pod_cidr.prefix_len();
    Some(before + (number(pod_cidr.network()) - number(cluster[at].network())).checked_shr(host_bits.into())?)
}

/// Returns the first and last address that a node hands out. The last block of a range may be smaller.
fn block(pool: &AddressPool, node: Option<u128>) -> Result<(u128, u128), Error> {
    let first = number(pool.range.0);
    let last = number(pool.range.1);
    let Share::PerNode(size) = pool.share else { return Ok((first, last)) };
    let size = u128::from(size.max(1));
    let node = node.ok_or(Error::NoIndex(pool.subnet))?;
    let last_node = last.saturating_sub(first) / size;
    if node > last_node {
        return Err(Error::BeyondRange { subnet: pool.subnet, nodes: last_node + 1, number: node.saturating_add(1) });
    }
    let start = first + node * size;
    Ok((start, start.saturating_add(size - 1).min(last)))
}

/// Returns whether two nodes could take the same address, one from each pool.
fn collide(one: &AddressPool, other: &AddressPool) -> bool {
    let overlap = one.range.0 <= other.range.1 && other.range.0 <= one.range.1;
    let same_blocks = one.share == other.share && (one.share == Share::Whole || one.range.0 == other.range.0);
    overlap && !same_blocks
}

fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn address(family: IpNet, number: u128) -> IpAddr {
    match (family, u32::try_from(number)) {
        (IpNet::V4(_), Ok(number)) => Ipv4Addr::from_bits(number).into(),
        _ => Ipv6Addr::from_bits(number).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `SUBNET FIRST LAST SIZE [GATEWAY]`.
    fn pool(text: &str) -> AddressPool {
        let words: Vec<&str> = text.split(' ').collect();
        AddressPool {
            subnet: words[0].parse().unwrap(),
            range: (words[1].parse().unwrap(), words[2].parse().unwrap()),
            share: words[3].parse().map_or(Share::Whole, Share::PerNode),
            gateway: words.get(4).map(|gateway| gateway.parse().unwrap()),
        }
    }

    /// Takes from the pools in turn, and returns the addresses and the error that ends it.
    fn drain(pools: &[AddressPool], node: Option<u128>) -> String {
        let mut allocator = Allocator { pools, node, used: Vec::new() };
        let mut words = Vec::new();
        for pool in pools.iter().cycle() {
            match allocator.allocate(pool, &[]) {
                Ok(address) => words.push(address.to_string()),
                Err(error) => return format!("{}: {error}", words.join(" ")),
            }
        }
        unreachable!()
    }

    #[test]
    fn nodes_hand_out_their_own_blocks() {
        let small = "10.0.0.0/24 10.0.0.1 10.0.0.5 2 10.0.0.1";
        for (pools, node, expected) in [
            (&[small][..], Some(0), "10.0.0.2/24: this node's addresses of the pool 10.0.0.0/24, 10.0.0.1 to 10.0.0.2"),
            (&[small], Some(1), "10.0.0.3/24 10.0.0.4/24: this"),
            (&[small], Some(2), "10.0.0.5/24: this"),
            (
                &[small],
                Some(3),
                ": the pool 10.0.0.0/24 has addresses for 3 nodes, but this node has the pod CIDR number 4",
            ),
            (&[small], Some(u128::MAX), ": the pool 10.0.0.0/24 has addresses for 3 nodes"),
            (&[small], None, ": the pool 10.0.0.0/24 is divided by pod CIDR"),
            (&["10.0.0.0/8 10.0.0.255 10.0.1.0 all"], None, "10.0.0.255/8 10.0.1.0/8: this"),
            (&["fd00::/64 fd00::10 fd00::ffff:ffff:ffff:ffff 2"], Some(8), "fd00::20/64 fd00::21/64: this"),
            // Classes that share a subnet.
            (&[small, small], Some(1), "10.0.0.3/24 10.0.0.4/24: this"),
            (&["10.0.0.0/24 10.0.0.1 10.0.0.5 2", small], Some(0), "10.0.0.2/24: this"),
            (&[small, "10.0.0.0/24 10.0.0.6 10.0.0.9 1"], Some(1), "10.0.0.3/24 10.0.0.7/24 10.0.0.4/24: this"),
            (&[small, "10.0.0.0/24 10.0.0.1 10.0.0.5 1"], Some(1), ": the pool 10.0.0.0/24 overlaps"),
            (&[small, "10.0.0.0/24 10.0.0.2 10.0.0.9 2"], Some(1), ": the pool 10.0.0.0/24 overlaps"),
            (&[small, "fd00::/64 fd00::1 fd00::9 1"], Some(0), "10.0.0.2/24 fd00::1/64: this"),
        ] {
            let result = drain(&pools.iter().map(|text| pool(text)).collect::<Vec<_>>(), node);
            assert!(result.starts_with(expected), "{pools:?} on {node:?}: {result}");
        }
    }

    #[test]
    fn a_former_address_is_kept_while_it_is_free_and_in_the_block() {
        let pool = pool("10.0.0.0/24 10.0.0.16 10.0.0.254 16");
        let mut allocator = Allocator { pools: &[], node: Some(0), used: Vec::new() };
        let preferred = ["fd00::1/64", "10.0.0.40/24", "10.0.0.20/24"].map(|text| text.parse().unwrap());
        for expected in ["10.0.0.20/24", "10.0.0.16/24"] {
            assert_eq!(allocator.allocate(&pool, &preferred).unwrap().to_string(), expected);
        }
    }

    #[test]
    fn pod_cidrs_number_the_nodes() {
        let cluster = ["10.244.0.0/16", "fd00:10::/56"].map(|text| text.parse().unwrap());
        for (cidr, expected) in [
            ("10.244.0.0/24", Some(0)),
            ("10.244.3.128/25", Some(7)),
            ("fd00:10:0:a::/64", Some(10)),
            ("10.9.0.0/24", None),
        ] {
            assert_eq!(node_index(cidr.parse().unwrap(), &cluster), expected, "{cidr}");
        }
    }

    #[test]
    fn nodes_of_an_added_subnet_are_numbered_after_the_others() {
        let cluster = ["10.244.0.0/16", "fd00::/56", "10.8.0.0/16"].map(|subnet| subnet.parse().unwrap());
        assert_eq!(node_index("10.8.3.0/24".parse().unwrap(), &cluster), Some(259));
    }
}
