//! The field `network` of a class: the addresses, routes and MTU of its cards in pods.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use device_api::{AddressPool, Class, Network, Share};
use ipnet::IpNet;

use super::small;
use crate::reader::{Field, Map};
use crate::values::{self, Invalid};

const DEFAULT_SHARE: Share = Share::PerNode(16);

/// The first and the last of consecutive addresses.
type Range = (IpAddr, IpAddr);

/// Reads the settings of a class that follows the `earlier` ones.
pub(super) fn read(map: Map<'_>, earlier: &[Class]) -> Network {
    let mut pools: Vec<AddressPool> = Vec::new();
    for field in map.items("pools") {
        let Some(pool) = pool(&field) else { continue };
        // Classes can share a pool, but with different blocks two nodes would hand out the same address.
        let collides = |other: &AddressPool| {
            let overlaps = other.range.0 <= pool.range.1 && pool.range.0 <= other.range.1;
            overlaps && (other.range, other.share) != (pool.range, pool.share)
        };
        if let Some(other) = pools.iter().find(|other| overlap(other.subnet, pool.subnet)) {
            field.reject(format!("the subnets {} and {} overlap", other.subnet, pool.subnet));
        } else if let Some(class) = earlier.iter().find(|class| class.network.pools.iter().any(collides)) {
            field.reject(format!(
                "overlaps a pool of device class {:?} with another range or addressesPerNode",
                class.name
            ));
        }
        pools.push(pool);
    }
    // The smallest that each protocol allows (RFC 791, RFC 8200).
    let smallest = if pools.iter().any(|pool| pool.subnet.addr().is_ipv6()) { 1280 } else { 576 };
    let mtu = map.optional("mtu").and_then(|f| f.number(smallest, 65_535));
    let routes = map.items("routes").iter().filter_map(|f| f.parse(|text| route(text, &pools))).collect();
    map.finish();
    Network { pools, mtu, routes }
}

fn pool(field: &Field<'_>) -> Option<AddressPool> {
    let map = field.map();
    let subnet = map.required("subnet").and_then(|f| f.parse(subnet));
    let range = map.optional("range").map_or(subnet.map(hosts), |f| f.parse(|text| range(text, subnet)));
    let share = map.optional("addressesPerNode").map_or(Some(DEFAULT_SHARE), |f| share(&f));
    let gateway = map.optional("gateway").and_then(|f| f.parse(|text| host(text, subnet)));
    map.finish();
    let subnet = subnet?;
    let range = range?;
    let share = share?;
    let size = bits(range.1) - bits(range.0) + 1;
    if let Share::PerNode(count) = share
        && u128::from(count) > size
    {
        field.reject(format!("the range has {size} addresses, but addressesPerNode is {count}"));
    } else if size == 1 && gateway == Some(range.0) {
        field.reject("the range has no address but the gateway");
    }
    Some(AddressPool { subnet, range, share, gateway })
}

fn share(field: &Field<'_>) -> Option<Share> {
    if field.json().is_string() {
        field.parse(|text| if text == "all" { Ok(Share::Whole) } else { Err("is neither a number nor `all`".into()) })
    } else {
        small(field, 1, u16::MAX).map(Share::PerNode)
    }
}

fn subnet(text: &str) -> Result<IpNet, Invalid> {
    let net = values::network(text)?;
    let longest = net.max_prefix_len() - 2;
    if net.prefix_len() > longest {
        return Err(format!("must have a prefix of at most /{longest}").into());
    }
    if net.addr().is_unspecified() || net.addr().is_loopback() || net.addr().is_multicast() {
        return Err("is not a network of hosts".into());
    }
    Ok(net)
}

/// Leaves out the address of the network and, with IPv4, that for broadcasts.
fn hosts(subnet: IpNet) -> Range {
    match subnet {
        IpNet::V4(net) => {
            let first = net.network().to_bits() + 1;
            let last = net.broadcast().to_bits() - 1;
            (Ipv4Addr::from_bits(first).into(), Ipv4Addr::from_bits(last).into())
        }
        IpNet::V6(net) => (Ipv6Addr::from_bits(net.network().to_bits() + 1).into(), net.broadcast().into()),
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_bits().into(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn overlap(a: IpNet, b: IpNet) -> bool {
    a.contains(&b) || b.contains(&a)
}

/// Checks that a range lies among the hosts of `subnet`, unless that is itself invalid.
fn within(range: Range, subnet: Option<IpNet>) -> Result<Range, Invalid> {
    match subnet.map(hosts) {
        Some((first, last)) if range.0 < first || last < range.1 => {
            Err(format!("is not within the subnet's hosts, {first}-{last}").into())
        }
        _ => Ok(range),
    }
}

fn host(text: &str, subnet: Option<IpNet>) -> Result<IpAddr, Invalid> {
    let address = values::address(text)?;
    within((address, address), subnet).map(|_| address)
}

fn range(text: &str, subnet: Option<IpNet>) -> Result<Range, Invalid> {
    match text.split_once('-').map(|(first, last)| (first.parse::<IpAddr>(), last.parse::<IpAddr>())) {
        Some((Ok(first), Ok(last))) if first <= last => within((first, last), subnet),
        _ => Err("is not a range first-last".into()),
    }
}

fn route(text: &str, pools: &[AddressPool]) -> Result<IpNet, Invalid> {
    let net = values::network(text)?;
    if net.prefix_len() == 0 {
        return Err("is a default route, which the pod already has through its first interface".into());
    }
    if let Some(pool) = pools.iter().find(|pool| pool.subnet.contains(&net)) {
        return Err(format!("lies within the subnet {}, which needs no route", pool.subnet).into());
    }
    if pools.iter().filter_map(|pool| pool.gateway).all(|gateway| gateway.is_ipv4() != net.addr().is_ipv4()) {
        return Err("needs a pool with a gateway of the same family".into());
    }
    Ok(net)
}

/// Refuses pools that overlap the `cluster`'s subnets, which a pod must reach through its first interface.
pub(in crate::read) fn check_subnets(machine: &Field<'_>, classes: &[Class], cluster: &[IpNet]) {
    let Some(field) = machine.map().optional("devices").filter(|_| !classes.is_empty()) else { return };
    let items = field.map().items("classes");
    for class in classes {
        let Some(item) = items.iter().find(|item| item.json()["name"] == class.name.as_str()) else { continue };
        for subnet in class.network.pools.iter().map(|pool| pool.subnet) {
            if let Some(other) = cluster.iter().find(|other| overlap(subnet, **other)) {
                item.reject(format!("the subnet {subnet} overlaps {other} of cluster.network"));
            }
        }
    }
}
