//! The CNI commands CHECK, STATUS and GC.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink::Handle;

use super::attach::{self, existing, network};
use super::config::{Network, Request};
use super::{Error, bandwidth, code, host_ports, result};
use crate::family::Family;

/// Verifies that an attachment is still as the result of its ADD says. Whatever others have added is fine.
pub async fn check(request: &Request) -> Result<(), Error> {
    let config = &request.network;
    let added = config.prev_result.as_ref().ok_or_else(|| Error::new(code::INVALID_CONFIG, "prevResult is missing"))?;
    let owner = attach::owner(request);
    let addresses = attach::allocator()?.of(&owner)?;
    let reported = result::addresses(added, &request.interface);
    let agree = !addresses.is_empty() && addresses.iter().all(|address| reported.contains(address));
    require(agree, || format!("container {} owns {addresses:?}, but prevResult has {reported:?}", request.container))?;

    let node = Handle::new()?;
    let host = existing(&node, &attach::host_interface(&owner)).await?;
    require(host.carrier, || format!("interface {} or its peer is down", host.name))?;
    if config.runtime_config.bandwidth.egress_rate > 0 {
        existing(&node, &bandwidth::ifb(&host.name)).await?;
    }
    let routes = node.routes().await?;
    for address in &addresses {
        let is_routed = routes.iter().any(|r| r.destination == (*address).into() && r.interface == Some(host.index));
        require(is_routed, || format!("the node has no route to {address}"))?;
        require(host_ports::are_set(*address, config), || format!("the host ports of {address} differ"))?;
    }

    // A later plugin may have taken a default route away, and says so in the result.
    let mut gateways = result::default_gateways(added);
    gateways.retain(|gateway| addresses.iter().any(|address| Family::of(*address).gateway() == *gateway));
    let interface = request.interface.clone();
    attach::in_namespace(request.namespace.clone(), move || check_pod_side(interface, reported, gateways)).await
}

async fn check_pod_side(interface: String, addresses: Vec<IpAddr>, gateways: Vec<IpAddr>) -> Result<(), Error> {
    let pod = Handle::new()?;
    let link = existing(&pod, &interface).await?;
    let present = pod.addresses(link.index).await?;
    let routes = pod.routes().await?;
    for address in addresses {
        require(present.iter().any(|net| net.addr() == address), || format!("{interface} lacks {address}"))?;
    }
    for gateway in gateways {
        let mut defaults = routes.iter().filter(|route| route.destination.prefix_len() == 0);
        let is_routed = defaults.any(|route| (route.gateway, route.interface) == (Some(gateway), Some(link.index)));
        require(is_routed, || format!("{interface} has no default route via {gateway}"))?;
    }
    Ok(())
}

fn require(holds: bool, message: impl FnOnce() -> String) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(network(message())) }
}

/// Fails if an ADD would find no address.
pub async fn status(config: &Network) -> Result<(), Error> {
    if config.subnets.is_empty() {
        return Err(Error::new(code::NOT_AVAILABLE, "subnets is missing from the network configuration"));
    }
    let addresses = attach::allocator()?;
    let full = || config.subnets.iter().find(|subnet| addresses.is_full(**subnet));
    if full().is_some() {
        attach::reclaim(config).await?;
    }
    full().map_or(Ok(()), |subnet| Err(Error::new(code::NOT_AVAILABLE, format!("no free address in {subnet}"))))
}

/// Removes the network's attachments that the runtime no longer knows. One failure does not stop the others.
pub async fn collect_garbage(config: &Network) -> Result<(), Error> {
    let owners = attach::allocator()?.all()?.into_iter().map(|(_, owner)| owner).collect();
    let mut outcome = Ok(());
    for owner in garbage(owners, config)? {
        outcome = outcome.and(attach::detach(&owner, config).await);
    }
    outcome
}

fn garbage(mut owners: BTreeSet<String>, config: &Network) -> Result<BTreeSet<String>, Error> {
    // Taking a missing list for an empty one would cut off every pod.
    let valid = config.valid_attachments.as_ref();
    let valid = valid.ok_or_else(|| Error::new(code::INVALID_CONFIG, "cni.dev/valid-attachments is missing"))?;
    for attachment in valid {
        owners.remove(&attach::key(&attachment.container, &attachment.interface, config));
    }
    owners.retain(|owner| {
        let mut parts = owner.split(' ');
        let container = parts.next().unwrap_or_default();
        let interface = parts.next().unwrap_or_default();
        *owner == attach::key(container, interface, config)
    });
    Ok(owners)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn garbage_is_what_the_runtime_does_not_list_in_this_network() {
        let owners: BTreeSet<String> = ["a eth0", "a net1", "b eth0", "b net1 storage"].map(str::to_owned).into();
        let valid = json!([{"containerID": "a", "ifname": "eth0"}]);
        for (name, valid, expected) in [
            ("corten", &valid, Some("a net1, b eth0")),
            ("storage", &valid, Some("b net1 storage")),
            ("corten", &json!([]), Some("a eth0, a net1, b eth0")),
            ("corten", &json!(null), None),
        ] {
            let config = serde_json::from_value(json!({"name": name, "cni.dev/valid-attachments": valid})).unwrap();
            let found = garbage(owners.clone(), &config).ok().map(|found| Vec::from_iter(found).join(", "));
            assert_eq!(found.as_deref(), expected, "{name} {valid}");
        }
    }
}
