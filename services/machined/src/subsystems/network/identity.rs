//! Selects the machine's name and the addresses of its Node. This module does no I/O.

use std::net::IpAddr;

use ipnet::IpNet;
use machine_config::network::Settings;

use super::Desired;
use super::plan::Plan;
use super::snapshot::Snapshot;
use crate::identity::credentials::Node;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    Ipv4,
    Ipv6,
}

impl Family {
    pub(super) fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    fn other(self) -> Self {
        if self == Self::Ipv4 { Self::Ipv6 } else { Self::Ipv4 }
    }
}

/// Chooses the configured name, else the `stored` name, else a name from DHCP, else `fallback_name`. `stored` is the
/// name that the machine has had in the cluster. That name wins over DHCP, since the Node and certificates use it.
pub(super) fn hostname(desired: &Desired, stored: Option<&str>, plan: &Plan, fallback_name: &str) -> String {
    if let Some(name) = &desired.network.hostname {
        return name.clone();
    }
    if let Some(name) = stored.and_then(usable_name) {
        return name;
    }
    let mut leased_names = plan.record.bindings.iter().filter_map(|binding| binding.lease.hostname.as_deref());
    leased_names.find_map(usable_name).unwrap_or_else(|| fallback_name.to_owned())
}

/// Selects the Node's addresses. Returns `None` while the machine has no address of the cluster's primary family. The
/// other family is used instead only if the configuration provides no address of the primary family.
pub(super) fn node(desired: &Desired, plan: &Plan, snapshot: &Snapshot, hostname: &str) -> Option<Node> {
    let primary = desired.families.first().copied().unwrap_or(Family::Ipv4);
    let ip_of = |family| node_ip(family, desired, plan, snapshot);
    let ip = match ip_of(primary) {
        Some(ip) => ip,
        None if expects(desired, primary) => return None,
        None => ip_of(primary.other())?,
    };
    let other = Family::of(ip).other();
    let secondary_ip = if desired.families.contains(&other) { ip_of(other) } else { None };
    let mut addresses: Vec<IpAddr> = plan.addresses.iter().map(IpNet::addr).collect();
    // The plan has only static and leased addresses, so a configured or SLAAC node IP may have to be added.
    for own in secondary_ip.into_iter().chain([ip]) {
        if !addresses.contains(&own) {
            addresses.insert(0, own);
        }
    }
    Some(Node { hostname: hostname.to_owned(), ip, secondary_ip, addresses })
}

/// Chooses the configured node IP, else a static address, else a leased one, else one from SLAAC. The choice must not
/// depend on which address arrives first, or the node IP would change from boot to boot.
fn node_ip(family: Family, desired: &Desired, plan: &Plan, snapshot: &Snapshot) -> Option<IpAddr> {
    let mut candidates = desired.node_ips.clone();
    candidates.extend(plan.addresses.iter().map(IpNet::addr));
    // SLAAC addresses are ignored if any link is configured with a static IPv6 address or DHCPv6, because that
    // preferred address might arrive later.
    if !settings(desired).any(|settings| assigns(settings, Family::Ipv6)) {
        for wanted in plan.wanted.iter().filter(|wanted| wanted.settings.slaac) {
            let Some(link) = snapshot.named(&wanted.name) else { continue };
            let lowest = snapshot.global_addresses(link.index).map(|net| net.addr()).filter(IpAddr::is_ipv6).min();
            candidates.extend(lowest);
        }
    }
    let ip = candidates.into_iter().find(|ip| is_routable(*ip, family))?;
    // Nothing can listen at an address during duplicate address detection.
    let is_tentative = snapshot.addresses.iter().any(|entry| entry.address.addr() == ip && entry.tentative);
    if is_tentative { None } else { Some(ip) }
}

fn is_routable(ip: IpAddr, family: Family) -> bool {
    Family::of(ip) == family && !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

fn settings(desired: &Desired) -> impl Iterator<Item = &Settings> {
    let interfaces = desired.network.interfaces.iter();
    interfaces.flat_map(|i| std::iter::once(&i.settings).chain(i.vlans.iter().map(|vlan| &vlan.settings)))
}

/// Returns true if a link gets a static or leased address of the family.
fn assigns(settings: &Settings, family: Family) -> bool {
    let is_leased = if family == Family::Ipv4 { settings.dhcp.ipv4 } else { settings.dhcp.ipv6 };
    is_leased || settings.addresses.iter().any(|net| is_routable(net.addr(), family))
}

/// Returns true if an address of the family can be expected to appear. A machine without configured interfaces
/// autoconfigures its NICs.
fn expects(desired: &Desired, family: Family) -> bool {
    desired.network.interfaces.is_empty()
        || desired.node_ips.iter().any(|ip| Family::of(*ip) == family)
        || settings(desired).any(|settings| assigns(settings, family) || (family == Family::Ipv6 && settings.slaac))
}

/// Returns the first label of `name` if it is a valid DNS label (at most 63 characters) other than `localhost`.
fn usable_name(name: &str) -> Option<String> {
    let name = name.split('.').next()?.to_ascii_lowercase();
    let is_valid = !name.is_empty()
        && name.len() <= 63
        && !name.starts_with('-')
        && !name.ends_with('-')
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    if is_valid && name != "localhost" { Some(name) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::subsystems::network::fixtures::{address, desired, machine};
    use crate::subsystems::network::plan::plan;
    use crate::subsystems::network::record::Record;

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
    fn a_node_has_an_ip_of_each_family_of_its_cluster() {
        use Family::{Ipv4, Ipv6};
        let both = "addresses: ['fe80::5/64', 'fd00::5/64', 10.0.0.5/24], slaac: true";
        // Each row has the cluster's families, the settings of eth0, the configured node IPs, and the expected node IPs
        // (empty if the machine must wait). In the kernel, 2001:db8::5 is from SLAAC, and fd00::7 is still tentative.
        let cases: [(&[Family], &str, &str, &str); 14] = [
            (&[Ipv4], both, "", "10.0.0.5"),
            (&[Ipv4], both, "192.0.2.1", "192.0.2.1"),
            // No IPv4 address is configured, so the other family is used.
            (&[Ipv4], "addresses: ['fd00::5/64']", "", "fd00::5"),
            // The machine waits for its DHCP lease.
            (&[Ipv4], "addresses: ['fd00::5/64'], dhcp: true", "", ""),
            // The machine waits, because the kernel does not have this address yet.
            (&[Ipv4], "addresses: [10.0.0.6/24]", "", ""),
            (&[Ipv6], both, "", "fd00::5"),
            (&[Ipv6], "dhcp: true, slaac: true", "", "2001:db8::5"),
            // The machine waits for its DHCPv6 lease instead of using SLAAC.
            (&[Ipv6], "dhcp: true, dhcpOptions: {ipv6: true}, slaac: true", "", ""),
            // The machine waits for its first address, which is tentative.
            (&[Ipv6], "addresses: ['fd00::7/64', 'fd00::5/64', 10.0.0.5/24], slaac: true", "", ""),
            (&[Ipv4, Ipv6], both, "", "10.0.0.5 fd00::5"),
            (&[Ipv4, Ipv6], both, "fd00::9", "10.0.0.5 fd00::9"),
            (&[Ipv4, Ipv6], "addresses: [10.0.0.5/24], slaac: true", "", "10.0.0.5 2001:db8::5"),
            // The machine does not wait for the secondary family.
            (&[Ipv4, Ipv6], "addresses: [10.0.0.5/24, 'fd00::7/64']", "", "10.0.0.5"),
            (&[Ipv6, Ipv4], both, "192.0.2.1 fd00::9", "fd00::9 192.0.2.1"),
        ];
        for (families, settings, node_ips, expected) in cases {
            let mut snapshot = machine(1);
            snapshot.addresses =
                ["fe80::5/64", "fd00::5/64", "2001:db8::5/64", "10.0.0.5/24"].map(|a| address(1, a)).into();
            snapshot.addresses.push(netlink::AddressEntry { tentative: true, ..address(1, "fd00::7/64") });
            let mut desired = desired(&format!("{{interface: eth0, {settings}}}"));
            desired.families = families.to_vec();
            desired.node_ips = node_ips.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
            let plan = plan(&desired.network.interfaces, &snapshot, &Record::default());
            let found = node(&desired, &plan, &snapshot, "n1");
            assert!(found.iter().all(|node| node.ips().all(|ip| node.addresses.contains(&ip))));
            let ips: Vec<String> = found.iter().flat_map(Node::ips).map(|ip| ip.to_string()).collect();
            assert_eq!(ips.join(" "), expected, "{families:?} {settings}");
        }
    }
}
