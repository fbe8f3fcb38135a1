//! Selects the machine's name and the addresses of its Node. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use machine_config::network::Settings;

use super::Desired;
use super::plan::Plan;
use super::snapshot::Snapshot;
use crate::credentials::Node;

/// Prefers the name that the machine has had as a member to one from DHCP, since its Node and certificates carry it.
pub(super) fn hostname(desired: &Desired, stored: Option<&str>, plan: &Plan, fallback_name: &str) -> String {
    let leased = || plan.record.bindings.iter().find_map(|binding| usable_name(binding.lease.hostname.as_ref()?));
    let fixed = desired.network.hostname.clone().or_else(|| usable_name(stored?));
    fixed.or_else(leased).unwrap_or_else(|| fallback_name.to_owned())
}

/// Returns `None` while the machine has no address. An IPv6 address, which often comes first, is not enough if the
/// configuration asks for IPv4 too.
pub(super) fn node(desired: &Desired, plan: &Plan, snapshot: &Snapshot, hostname: &str) -> Option<Node> {
    let mut addresses: Vec<IpAddr> = plan.addresses.iter().map(IpNet::addr).collect();
    let ipv6 = || {
        let slaac = plan.wanted.iter().filter(|wanted| wanted.settings.slaac);
        let links = slaac.filter_map(|wanted| snapshot.named(&wanted.name));
        let advertised = links.flat_map(|link| snapshot.global_addresses(link.index)).map(|net| net.addr());
        addresses.iter().copied().chain(advertised).next().filter(|_| !expects_ipv4(desired))
    };
    let ip = desired.node_ip.or_else(|| addresses.iter().copied().find(IpAddr::is_ipv4)).or_else(ipv6)?;
    if !addresses.contains(&ip) {
        addresses.insert(0, ip);
    }
    Some(Node { hostname: hostname.to_owned(), ip, addresses })
}

fn expects_ipv4(desired: &Desired) -> bool {
    let has_ipv4 = |s: &Settings| s.dhcp.ipv4 || s.addresses.iter().any(|net| net.addr().is_ipv4());
    let interfaces = &desired.network.interfaces;
    interfaces.is_empty()
        || interfaces.iter().any(|i| has_ipv4(&i.settings) || i.vlans.iter().any(|vlan| has_ipv4(&vlan.settings)))
}

/// Returns the first label of `name` if it is a valid host name.
fn usable_name(name: &str) -> Option<String> {
    let name = name.split('.').next()?.to_ascii_lowercase();
    let fine = !name.is_empty()
        && name.len() <= 63
        && !name.starts_with('-')
        && !name.ends_with('-')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    (fine && name != "localhost").then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::fixtures::{address, desired, machine};
    use crate::network::plan::plan;
    use crate::network::record::Record;

    #[test]
    fn a_member_keeps_its_name_unless_another_is_configured() {
        for (configured, stored, expected) in
            [(None, None, "fallback"), (None, Some("stored"), "stored"), (Some("new"), Some("stored"), "new")]
        {
            let mut desired = desired("{interface: eth0}");
            desired.network.hostname = configured.map(str::to_owned);
            let plan = plan(&desired.network.interfaces, &machine(1), &Record::default());
            assert_eq!(hostname(&desired, stored, &plan, "fallback"), expected);
        }
    }

    #[test]
    fn the_node_ip_is_ipv4_unless_none_is_configured() {
        for (settings, node_ip, expected) in [
            ("addresses: ['fd00::5/64', 10.0.0.5/24]", None, Some("10.0.0.5")),
            ("addresses: [10.0.0.5/24]", Some("192.0.2.1"), Some("192.0.2.1")),
            ("addresses: ['fd00::5/64']", None, Some("fd00::5")),
            ("addresses: ['fd00::5/64'], dhcp: true", None, None),
            ("addresses: [10.0.0.6/24]", None, None),
        ] {
            let mut snapshot = machine(1);
            snapshot.addresses = vec![address(1, "fd00::5/64"), address(1, "10.0.0.5/24")];
            let mut desired = desired(&format!("{{interface: eth0, {settings}}}"));
            desired.node_ip = node_ip.map(|ip| ip.parse().unwrap());
            let plan = plan(&desired.network.interfaces, &snapshot, &Record::default());
            let found = node(&desired, &plan, &snapshot, "n1");
            assert!(found.iter().all(|node| node.addresses.contains(&node.ip)));
            assert_eq!(found.map(|node| node.ip.to_string()).as_deref(), expected, "{settings}");
        }
    }
}
