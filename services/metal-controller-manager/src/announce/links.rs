//! Reads this machine's network interfaces, and chooses the one on which each load balancer address is announced.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink::frames::Mac;

use super::servable::AddressChange;

/// An Ethernet interface that can carry announcements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub index: u32,
    pub mac: Mac,
    /// The directly connected subnets.
    pub subnets: Vec<IpNet>,
    /// The destinations of the default routes through this interface: `0.0.0.0/0`, `::/0` or both.
    pub default_routes: Vec<IpNet>,
    /// The next hops of all routes through this interface.
    pub routers: Vec<IpAddr>,
}

/// The interface on which an address is announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Binding {
    pub index: u32,
    pub mac: Mac,
}

pub type Bindings = BTreeMap<IpAddr, Binding>;

/// Keeps [`Bindings`] up to date with the interfaces and the *servable* addresses, which are those that this machine
/// may announce. Each servable address is in exactly one of three places: the caller's [`Bindings`], `new` or
/// `unbound`. The interface of an address is chosen once, and chosen again only if the interfaces change.
#[derive(Default)]
pub struct Binder {
    interfaces: Vec<Interface>,
    /// The addresses that have become servable since the last call of [`Binder::bind`].
    new: BTreeSet<IpAddr>,
    /// The addresses for which `interfaces` has no suitable entry.
    unbound: BTreeSet<IpAddr>,
}

impl Binder {
    /// Queues the addresses that have become servable, and unbinds those that no longer are. Returns true if `bindings`
    /// has changed.
    pub fn apply(&mut self, changes: &[AddressChange], bindings: &mut Bindings) -> bool {
        let mut is_changed = false;
        for AddressChange { ip, is_servable } in changes {
            if !is_servable {
                self.new.remove(ip);
                self.unbound.remove(ip);
                is_changed |= bindings.remove(ip).is_some();
            } else if !bindings.contains_key(ip) && !self.unbound.contains(ip) {
                self.new.insert(*ip);
            }
        }
        is_changed
    }

    /// Chooses an interface for each new address, or for all addresses if the interfaces have changed. Returns true if
    /// `bindings` has changed.
    pub fn bind(&mut self, interfaces: Vec<Interface>, bindings: &mut Bindings) -> bool {
        let mut pending = std::mem::take(&mut self.new);
        if interfaces != self.interfaces {
            self.interfaces = interfaces;
            pending.append(&mut self.unbound);
            pending.extend(bindings.keys());
        }
        let mut is_changed = false;
        for ip in pending {
            if let Some(interface) = interface_for(ip, &self.interfaces) {
                let binding = Binding { index: interface.index, mac: interface.mac };
                is_changed |= bindings.insert(ip, binding) != Some(binding);
            } else {
                is_changed |= bindings.remove(&ip).is_some();
                self.unbound.insert(ip);
            }
        }
        is_changed
    }

    pub fn has_new_addresses(&self) -> bool {
        !self.new.is_empty()
    }

    /// Returns true if no address waits for an interface.
    pub fn is_all_bound(&self) -> bool {
        self.new.is_empty() && self.unbound.is_empty()
    }

    pub fn first_unbound(&self) -> Option<IpAddr> {
        self.unbound.first().copied()
    }
}

/// Selects the interface with the narrowest subnet that contains `ip`, as routing does. If no subnet contains `ip`, it
/// selects an interface with a default route, if possible for the IP family of `ip`.
///
/// Returns `None` for the address of a router, because announcing it would cut off the whole network segment.
fn interface_for(ip: IpAddr, interfaces: &[Interface]) -> Option<&Interface> {
    if interfaces.iter().any(|interface| interface.routers.contains(&ip)) {
        return None;
    }
    let subnets = interfaces.iter().flat_map(|interface| interface.subnets.iter().map(move |net| (net, interface)));
    let containing = subnets.filter(|(net, _)| net.contains(&ip));
    if let Some((_, interface)) = containing.min_by_key(|(net, _)| Reverse(net.prefix_len())) {
        return Some(interface);
    }
    let same_family = interfaces.iter().find(|interface| interface.default_routes.iter().any(|net| net.contains(&ip)));
    same_family.or_else(|| interfaces.iter().find(|interface| !interface.default_routes.is_empty()))
}

/// Reads the Ethernet interfaces that are up and have a subnet or a route to a router. Pod interfaces have neither.
pub async fn read_interfaces() -> Result<Vec<Interface>, netlink::Error> {
    let handle = netlink::Handle::new()?;
    let routes = handle.routes().await?;
    let mut interfaces = Vec::new();
    for link in handle.links().await? {
        let Ok(mac) = Mac::try_from(link.address.as_slice()) else { continue };
        if link.loopback || !link.up {
            continue;
        }
        let addresses = handle.addresses(link.index).await?;
        // A /32 or /128 address has no neighbors, so it does not count as a subnet.
        let subnets: Vec<IpNet> = addresses.into_iter().filter(|net| net.prefix_len() < net.max_prefix_len()).collect();
        let mut default_routes = Vec::new();
        let mut routers = Vec::new();
        for route in routes.iter().filter(|route| route.interface == Some(link.index)) {
            if route.destination.prefix_len() == 0 {
                default_routes.push(route.destination);
            }
            if let Some(router) = route.gateway {
                routers.push(router);
            }
        }
        if !subnets.is_empty() || !default_routes.is_empty() || !routers.is_empty() {
            interfaces.push(Interface { index: link.index, mac, subnets, default_routes, routers });
        }
    }
    Ok(interfaces)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_announced_on_matching_subnet() {
        let nets = |text: &str| text.split_whitespace().map(|net| net.parse().unwrap()).collect();
        let router = IpAddr::from([192, 0, 2, 1]);
        let interface = |index, subnets, default_routes| Interface {
            index,
            mac: [0; 6],
            subnets: nets(subnets),
            default_routes: nets(default_routes),
            routers: vec![router],
        };
        let interfaces = [
            interface(1, "10.0.0.5/24 fd00::5/64", ""),
            interface(2, "192.0.2.5/24", "0.0.0.0/0"),
            interface(3, "fd01::5/64", "::/0"),
            interface(4, "10.0.0.209/29 192.0.2.6/24", ""),
        ];
        // Interfaces 1 and 4 both contain this address, and the narrower subnet wins.
        assert_eq!(interface_for("10.0.0.210".parse().unwrap(), &interfaces).map(|found| found.index), Some(4));
        // `expected` is an interface index. 203.0.113.1 and fd02::9 are in no subnet, so they follow a default route.
        // Interfaces 2 and 4 both have the subnet of 192.0.2.9, and the first one wins.
        for (ip, expected) in [("10.0.0.9", 1), ("192.0.2.9", 2), ("203.0.113.1", 2), ("fd00::9", 1), ("fd02::9", 3)] {
            assert_eq!(
                interface_for(ip.parse().unwrap(), &interfaces).map(|found| found.index),
                Some(expected),
                "{ip}"
            );
        }
        // An address without a subnet or a default route is not announced, and neither is the address of a router.
        assert_eq!(interface_for("203.0.113.1".parse().unwrap(), &interfaces[..1]), None);
        assert_eq!(interface_for(router, &interfaces), None);
    }
}
