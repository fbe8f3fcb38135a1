//! The sections `cluster.network` and `cluster.proxy`, and the node IPs that must fit them.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;

use ipnet::IpNet;

use super::{DOMAIN, MANAGED, PODS, SERVICES, extra_args};
use crate::config::{Cni, Proxy};
use crate::reader::{Field, Map};
use crate::values::{self, Invalid};

/// Each node gets a /24 or a /64, and the controller manager tracks at most 2^16 of them.
const POD_PREFIXES: Prefixes = Prefixes { ipv4: 8..=24, ipv6: 48..=64 };
/// The cluster IP allocator supports at most 20 host bits.
const SERVICE_PREFIXES: Prefixes = Prefixes { ipv4: 12..=24, ipv6: 108..=120 };
/// "This network", loopback, link-local and multicast. 240.0.0.0/4 is not among them, since Linux routes it.
const RESERVED_IPV4: [IpNet; 4] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(169, 254, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(224, 0, 0, 0)), 4),
];
/// The default comes first.
const ENCAPSULATIONS: [&str; 5] = ["auto", "none", "vxlan", "wireguard", "wireguard-cross-subnet"];

/// The allowed prefix lengths of a subnet, by family.
struct Prefixes {
    ipv4: RangeInclusive<u8>,
    ipv6: RangeInclusive<u8>,
}

pub(super) struct Network {
    pub(super) pod_subnets: Vec<IpNet>,
    pub(super) service_subnets: Vec<IpNet>,
    pub(super) dns_domain: String,
    pub(super) cni: Option<Cni>,
}

pub(super) fn network(cluster: &Map<'_>) -> Option<Network> {
    let Some(field) = cluster.optional("network") else {
        let pod_subnets = vec![PODS.parse().ok()?];
        let service_subnets = vec![SERVICES.parse().ok()?];
        return Some(Network { pod_subnets, service_subnets, dns_domain: DOMAIN.into(), cni: Some(Cni::default()) });
    };
    let map = field.map();
    let pods = subnets(&map, "podSubnets", PODS, &POD_PREFIXES, check_pod_subnets);
    let services = subnets(&map, "serviceSubnets", SERVICES, &SERVICE_PREFIXES, check_service_subnets);
    let dns_domain = map.optional("dnsDomain").and_then(|f| f.parse(values::dns_name)).unwrap_or_else(|| DOMAIN.into());
    let has_ipv6 = pods.iter().flatten().any(|net| net.addr().is_ipv6());
    let cni = map.optional("cni").map_or_else(|| Some(Cni::default()), |f| cni(f.map(), has_ipv6));
    map.finish();
    let pod_subnets = pods?;
    let service_subnets = services?;
    let of_pods = families(&pod_subnets);
    let of_services = families(&service_subnets);
    if of_pods != of_services {
        field.reject(format!(
            "podSubnets ({of_pods}) and serviceSubnets ({of_services}) must have the same families in the same order"
        ));
    }
    for (p, s) in pod_subnets.iter().filter_map(|p| Some((p, overlapping(p, &service_subnets)?))) {
        field.reject(format!("the pod subnet {p} and the service subnet {s} overlap"));
    }
    Some(Network { pod_subnets, service_subnets, dns_domain, cni })
}

fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Names the families in the order of their first subnets.
fn families(subnets: &[IpNet]) -> String {
    let mut names: Vec<_> = subnets.iter().map(|net| family(net.addr())).collect();
    names.dedup();
    names.truncate(2);
    names.join(", ")
}

fn overlapping<'a>(net: &IpNet, others: &'a [IpNet]) -> Option<&'a IpNet> {
    others.iter().find(|other| other.contains(net) || net.contains(*other))
}

fn check_pod_subnets(subnets: &[IpNet]) -> Result<(), Invalid> {
    match subnets.iter().enumerate().find_map(|(at, net)| Some((overlapping(net, &subnets[..at])?, net))) {
        Some((one, other)) => Err(format!("{one} and {other} overlap").into()),
        None if subnets.is_empty() => Err("must hold at least one network".into()),
        None => Ok(()),
    }
}

fn check_service_subnets(subnets: &[IpNet]) -> Result<(), Invalid> {
    let is_valid = is_one_per_family(&subnets.iter().map(IpNet::addr).collect::<Vec<_>>());
    is_valid.then_some(()).ok_or_else(|| "must hold one network, or one of each family".into())
}

fn is_one_per_family(addresses: &[IpAddr]) -> bool {
    match addresses {
        [_] => true,
        [first, second] => first.is_ipv4() != second.is_ipv4(),
        _ => false,
    }
}

fn subnets(
    map: &Map<'_>,
    name: &'static str,
    default: &str,
    prefixes: &Prefixes,
    check: fn(&[IpNet]) -> Result<(), Invalid>,
) -> Option<Vec<IpNet>> {
    let Some(field) = map.optional(name) else { return Some(vec![default.parse().ok()?]) };
    let read: Vec<Option<IpNet>> = field.list().iter().map(|f| f.parse(|text| subnet(text, prefixes))).collect();
    let subnets: Vec<IpNet> = read.into_iter().collect::<Option<_>>()?;
    if let Err(reason) = check(&subnets) {
        field.reject(reason.to_string());
        return None;
    }
    Some(subnets)
}

fn subnet(text: &str, prefixes: &Prefixes) -> Result<IpNet, Invalid> {
    let net = values::network(text)?;
    let allowed = if net.addr().is_ipv4() { &prefixes.ipv4 } else { &prefixes.ipv6 };
    if !allowed.contains(&net.prefix_len()) {
        return Err(format!("must have a prefix from /{} to /{}", allowed.start(), allowed.end()).into());
    }
    if let Some(reserved) = overlapping(&net, &RESERVED_IPV4) {
        return Err(format!("overlaps the reserved network {reserved}").into());
    }
    // IPv6 addresses that begin with a zero are loopback, IPv4-mapped or reserved.
    if let IpAddr::V6(first) = net.addr()
        && (first.segments()[0] == 0 || first.is_unicast_link_local() || first.is_multicast())
    {
        return Err("is neither a global nor a unique local network".into());
    }
    Ok(net)
}

/// Returns `None` if the cluster brings its own plugin. The other fields may stay in the document meanwhile.
fn cni(map: Map<'_>, has_ipv6: bool) -> Option<Cni> {
    let name = map.optional("name").and_then(|f| one_of(&f, &["corten", "none"]));
    let encapsulation = map.optional("encapsulation").and_then(|f| one_of(&f, &ENCAPSULATIONS));
    // The smallest that each protocol allows (RFC 791, RFC 8200).
    let mtu = map.optional("mtu").and_then(|f| f.number(if has_ipv6 { 1280 } else { 576 }, 65_535));
    let cni = Cni {
        encapsulation: encapsulation.filter(|name| *name != ENCAPSULATIONS[0]).map(str::to_owned),
        mtu,
        non_masquerade_cidrs: map.items("nonMasqueradeCIDRs").iter().filter_map(|f| f.parse(values::network)).collect(),
        network_policy: map.optional("networkPolicy").and_then(|f| f.boolean()).unwrap_or(true),
    };
    map.finish();
    (name != Some("none")).then_some(cni)
}

fn one_of(field: &Field<'_>, names: &[&'static str]) -> Option<&'static str> {
    let unknown = || Invalid::from(format!("is not one of {}", names.join(", ")));
    field.parse(|text| names.iter().copied().find(|name| *name == text).ok_or_else(unknown))
}

/// Returns `None` if kube-proxy is switched off.
pub(super) fn proxy(cluster: &Map<'_>) -> Option<Proxy> {
    let Some(map) = cluster.optional("proxy").map(|f| f.map()) else { return Some(Proxy::default()) };
    let is_disabled = map.optional("disabled").and_then(|f| f.boolean()) == Some(true);
    let extra_args = extra_args(&map, component_flags::PROXY, !is_disabled);
    let config = map.optional("config").and_then(|field| {
        let fields = field.map();
        let connection = fields.optional("clientConnection").and_then(|f| f.map().optional("kubeconfig"));
        let managed = [fields.optional("clusterCIDR"), fields.optional("hostnameOverride"), connection];
        managed.iter().flatten().for_each(|managed| managed.reject(MANAGED));
        fields.optional("mode").filter(|_| !is_disabled).and_then(|f| one_of(&f, &["nftables"]));
        Some(field.json()).filter(serde_json::Value::is_object)
    });
    map.finish();
    (!is_disabled).then_some(Proxy { extra_args, config })
}

/// Reads a section whose only field is a boolean that is false by default.
pub(super) fn switch(cluster: &Map<'_>, section: &'static str, name: &'static str) -> bool {
    cluster.optional(section).is_some_and(|field| {
        let map = field.map();
        let value = map.optional(name).and_then(|f| f.boolean());
        map.finish();
        value == Some(true)
    })
}

/// Reads `enabled` and `hostOwnership` of the gateway.
pub(super) fn gateway(cluster: &Map<'_>) -> [bool; 2] {
    let Some(field) = cluster.optional("gateway") else { return [false; 2] };
    let map = field.map();
    let values = ["enabled", "hostOwnership"].map(|name| map.optional(name).and_then(|f| f.boolean()) == Some(true));
    map.finish();
    values
}

/// Parses the form of the kubelet's `--node-ip`.
pub(super) fn node_ips(text: &str) -> Result<Vec<IpAddr>, Invalid> {
    let addresses: Vec<IpAddr> = text.split(',').map(|part| values::address(part.trim())).collect::<Result<_, _>>()?;
    if !is_one_per_family(&addresses) {
        return Err("must be one address, or one of each family".into());
    }
    Ok(addresses)
}

/// Refuses a node IP of a family that the cluster lacks, at which no pod could reach the node.
pub(super) fn check_node_ips(machine: &Field<'_>, node_ips: &[IpAddr], pod_subnets: &[IpNet]) {
    if let Some(stray) = node_ips.iter().find(|ip| pod_subnets.iter().all(|net| net.addr().is_ipv4() != ip.is_ipv4()))
        && let Some(field) = machine.map().optional("kubelet").and_then(|kubelet| kubelet.map().optional("nodeIP"))
    {
        field.reject(format!("{stray} is an {} address, but cluster.network has no such subnets", family(*stray)));
    }
}

/// The usual reason to switch kube-proxy off is a proxy that uses eBPF, which takes packets before nftables sees them.
pub(super) fn warn_of_firewall_without_proxy(machine: &Field<'_>) {
    if let Some(field) = machine.map().optional("network").and_then(|network| network.map().optional("firewall")) {
        field.warn(
            "does not filter node ports and host ports if kube-proxy is replaced by a proxy that uses eBPF, such as \
             Cilium's; to filter them, unset cluster.proxy.disabled and switch that replacement off"
                .to_owned(),
        );
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::worker;
    use crate::{Cni, parse};

    const DUAL: &str = "podSubnets: ['fd00:1::/56', 10.1.0.0/16], serviceSubnets: ['fd00:2::/112', 10.2.0.0/16]";
    const IPV6: &str = "podSubnets: ['fd00:1::/56'], serviceSubnets: ['fd00:2::/112']";

    #[test]
    fn the_first_subnet_decides_the_primary_family() {
        let text = worker("  kubelet: {nodeIP: 'fd00::5, 10.0.0.5'}\n", &format!("  network: {{{DUAL}}}\n"));
        let config = parse("c", &text).unwrap();
        assert_eq!(format!("{:?}", config.machine.kubelet.node_ips), "[fd00::5, 10.0.0.5]");
        assert_eq!(format!("{:?}", config.cluster.api_service_ips()), "[fd00:2::1, 10.2.0.1]");
        assert_eq!(format!("{:?}", config.cluster.dns_service_ips()), "[fd00:2::a, 10.2.0.10]");
        parse("c", &worker("", &format!("  network: {{{IPV6}}}\n"))).unwrap();
        let grown = DUAL.replace("10.1.0.0/16", "10.1.0.0/16, 'fd00:3::/56', 10.3.0.0/16");
        assert_eq!(parse("c", &worker("", &format!("  network: {{{grown}}}\n"))).unwrap().cluster.pod_subnets.len(), 4);
    }

    #[test]
    fn each_part_has_a_switch() {
        let read = |sections| parse("c", &worker("", sections)).unwrap().cluster;
        let on = read("  network: {cni: {name: corten, encapsulation: auto}}\n  proxy: {}\n  dns: {disabled: false}\n");
        assert_eq!(on, read(""));
        assert_eq!(on.cni, Some(Cni::default()));
        assert!(on.proxy.is_some() && on.dns_enabled && on.load_balancer_pools.is_some() && !on.gateway_enabled);
        let off = read(
            "  network: {cni: {name: none, mtu: 1400}}\n  proxy: {disabled: true}\n  dns: {disabled: true}\n  \
             loadBalancer: {disabled: true}\n  gateway: {enabled: true}\n",
        );
        assert_eq!((off.cni, off.proxy, off.load_balancer_pools), (None, None, None));
        assert!(!off.dns_enabled && off.gateway_enabled && !off.gateway_host_ownership);
    }

    #[test]
    fn wrong_sections_name_their_field() {
        let network = |fields: &str| format!("network: {{{fields}}}");
        let pods = |list: &str| network(&format!("podSubnets: [{list}]"));
        for (section, path, message) in [
            (pods(""), "network.podSubnets", "at least one network"),
            (pods("10.1.0.0/16, 10.0.0.0/12"), "network.podSubnets", "10.1.0.0/16 and 10.0.0.0/12 overlap"),
            (pods("10.1.0.0/16, 10.97.0.0/16"), "network", "the service subnet 10.96.0.0/12 overlap"),
            (network("serviceSubnets: [10.1.0.0/16, 10.2.0.0/16]"), "network.serviceSubnets", "one of each family"),
            (pods("10.1.0.0/16, 'fd00::/40'"), "network.podSubnets[1]", "from /48 to /64"),
            (pods("0.1.0.0/16"), "network.podSubnets[0]", "overlaps the reserved network 0.0.0.0/8"),
            (pods("10.1.0.0/16, 127.1.0.0/16"), "network.podSubnets[1]", "reserved network 127.0.0.0/8"),
            (pods("169.0.0.0/8"), "network.podSubnets[0]", "reserved network 169.254.0.0/16"),
            (network("serviceSubnets: [239.1.0.0/16]"), "network.serviceSubnets[0]", "reserved network 224.0.0.0/4"),
            (pods("'fe80::/64'"), "network.podSubnets[0]", "neither a global nor a unique local"),
            (pods("'fd00::/56'"), "network", "podSubnets (IPv6) and serviceSubnets (IPv4) must have the same"),
            (network("serviceSubnets: ['fd00::/64']"), "network.serviceSubnets[0]", "from /108 to /120"),
            (network("serviceSubnets: ['::ffff:a00:0/112']"), "network.serviceSubnets[0]", "neither a global"),
            (network(&DUAL.replace("'fd00:2::/112', 10.2.0.0/16", "10.2.0.0/16, 'fd00:2::/112'")), "network", "order"),
            (network(&DUAL.replace("10.2.", "10.1.")), "network", "overlap"),
            (network(&IPV6.replace(":2:", ":1:")), "network", "overlap"),
            (network("cni: {name: cilium}"), "network.cni.name", "is not one of corten, none"),
            (network("cni: {encapsulation: geneve}"), "network.cni.encapsulation", "is not one of auto, none, vxlan"),
            (network(&format!("{IPV6}, cni: {{mtu: 1200}}")), "network.cni.mtu", "from 1280 to"),
            (network("cni: {nonMasqueradeCIDRs: [10.0.0.1/8]}"), "network.cni.nonMasqueradeCIDRs[0]", "host bits"),
            ("proxy: {extraArgs: {config: /x}}".into(), "proxy.extraArgs.config", "managed"),
            ("proxy: {config: {clusterCIDR: x}}".into(), "proxy.config.clusterCIDR", "managed"),
            ("proxy: {config: {clientConnection: 1}}".into(), "proxy.config.clientConnection", "expected a mapping"),
            ("proxy: {config: {mode: ipvs}}".into(), "proxy.config.mode", "is not one of nftables"),
        ] {
            let found = parse("c", &worker("", &format!("  {section}\n"))).unwrap_err().to_string();
            let is_named = found.starts_with(&format!("c:13: cluster.{path}: ")) && !found.contains('\n');
            assert!(is_named && found.contains(message), "{section}: {found}");
        }
    }

    #[test]
    fn node_ips_fit_the_families_of_the_cluster() {
        for (addresses, message) in [
            ("10.0.0.5,10.0.0.6", "one address, or one of each family"),
            ("10.0.0.5,", "is not an IP address"),
            ("10.0.0.5,fd00::5", "fd00::5 is an IPv6 address, but cluster.network has no such subnets"),
        ] {
            let found = parse("c", &worker(&format!("  kubelet: {{nodeIP: '{addresses}'}}\n"), "")).unwrap_err();
            let found = found.to_string();
            assert!(found.starts_with("c:9: machine.kubelet.nodeIP: ") && found.ends_with(message), "{found}");
        }
    }
}
