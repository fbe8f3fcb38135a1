//! Renders service ports as an nftables rule set. Pure.
//!
//! Chains and maps are named as in upstream's nftables mode. Verdict maps keep the cost per packet independent of the
//! number of Services:
//!
//! ```text
//! before translation   firewall-check ──@firewall-ips──▶ firewall-N: drop
//! translation          services ──@service-ips──▶ service-N, local-N ──numgen──▶ endpoint-N-M: dnat
//!                                       └───────▶ external-N ──(mark)──▲
//! after translation    service-endpoints-check ──@no-endpoint-services──▶ reject, drop
//!                      cluster-ips-check: no such port, no such Service
//! postrouting          mark ──▶ masquerade
//! ```
//!
//! With session affinity, each endpoint has a set of recent clients that is consulted before numgen. Each sync replaces
//! the whole table, so these sets are read from the old table and carried over.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Display, Write};
use std::net::{Ipv4Addr, SocketAddrV4};

use ipnet::Ipv4Net;

use crate::frontends::{Traffic, frontends};
use crate::services::ServicePort;

/// The same bit as upstream's, so that both can coexist on a node during a migration.
const MASQUERADE_MARK: &str = "0x4000";
/// Maximum length of an nftables comment in bytes.
const COMMENT_MAX: usize = 128;

/// Elements of the session affinity sets in nft syntax, by set name.
pub type AffinitySets = BTreeMap<String, String>;

/// The inputs of the rules other than Services.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub cluster_cidr: Ipv4Net,
    /// Non-overlapping ranges of cluster IPs.
    pub service_cidrs: Vec<Ipv4Net>,
    /// The node's address for node ports, once it is known.
    pub node_address: Option<Ipv4Addr>,
}

/// Renders an `nft -f` script that atomically replaces the table, preserving the affinity of `clients`.
pub fn rule_set(ports: &[ServicePort], network: &Network, clients: &AffinitySets) -> String {
    let mut out = String::from("table ip kube-proxy\ndelete table ip kube-proxy\ntable ip kube-proxy {\n");
    for (index, port) in ports.iter().enumerate() {
        if !port.cluster_endpoints.is_empty() {
            affinity_sets(&mut out, port, clients);
            endpoint_chains(&mut out, index, port);
            service_chains(&mut out, index, port, network.cluster_cidr);
        }
        firewall_chain(&mut out, index, port, network.node_address);
    }
    // Chains must precede the maps that refer to them.
    out.push_str(REJECT_CHAIN);
    maps(&mut out, ports, network);
    out.push_str(BASE_CHAINS);
    out.push_str("}\n");
    out
}

/// Rejects TCP with a reset. An ICMP error would arrive while connect() holds the socket lock, which delays a local
/// client by a second.
const REJECT_CHAIN: &str = "\tchain reject-chain {
\t\tmeta l4proto tcp reject with tcp reset
\t\treject
\t}
";

/// Drops packets in conntrack state invalid: they would reach the client untranslated and trigger a reset. Local
/// addresses in the service CIDR, such as that of cluster DNS, are exempt from the cluster IP check.
const BASE_CHAINS: &str = "\tchain firewall-check {
\t\tip daddr . meta l4proto . th dport vmap @firewall-ips
\t}
\tchain services {
\t\tip daddr . meta l4proto . th dport vmap @service-ips
\t}
\tchain service-endpoints-check {
\t\tip daddr . meta l4proto . th dport vmap @no-endpoint-services
\t}
\tchain cluster-ips-check {
\t\tfib daddr type local return
\t\tip daddr @cluster-ips goto reject-chain
\t\tip daddr @service-cidrs drop
\t}
\tchain filter-prerouting {
\t\ttype filter hook prerouting priority -110; policy accept;
\t\tct state new jump firewall-check
\t}
\tchain filter-output-before-nat {
\t\ttype filter hook output priority -110; policy accept;
\t\tct state new jump firewall-check
\t}
\tchain nat-prerouting {
\t\ttype nat hook prerouting priority dstnat; policy accept;
\t\tjump services
\t}
\tchain nat-output {
\t\ttype nat hook output priority -100; policy accept;
\t\tjump services
\t}
\tchain nat-postrouting {
\t\ttype nat hook postrouting priority srcnat; policy accept;
\t\tmeta mark & 0x4000 == 0x4000 meta mark set meta mark ^ 0x4000 masquerade fully-random
\t}
\tchain filter-forward {
\t\ttype filter hook forward priority filter; policy accept;
\t\tct state invalid drop
\t\tct state new jump service-endpoints-check
\t\tct state new jump cluster-ips-check
\t}
\tchain filter-input {
\t\ttype filter hook input priority filter; policy accept;
\t\tiifname != \"lo\" ct state invalid drop
\t\tct state new jump service-endpoints-check
\t}
\tchain filter-output {
\t\ttype filter hook output priority filter; policy accept;
\t\tct state new jump service-endpoints-check
\t\tct state new jump cluster-ips-check
\t}
";

/// Writing to a String cannot fail, so results are dropped here and only here.
fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    let _ = out.write_fmt(text);
    out.push('\n');
}

/// Names an endpoint's affinity set, if the Service has session affinity. Unlike chain numbers, the name is stable when
/// other Services change. It includes the timeout, because the kernel rejects elements that expire later than their set
/// allows.
fn affinity_set(port: &ServicePort, endpoint: &SocketAddrV4) -> Option<String> {
    let (seconds, address, number) = (port.affinity_seconds?, endpoint.ip(), endpoint.port());
    Some(format!("clients-{seconds}s-{}/{}/{}-{address}/{number}", port.cluster_ip, port.protocol.name(), port.port))
}

fn affinity_sets(out: &mut String, port: &ServicePort, clients: &AffinitySets) {
    let Some(seconds) = port.affinity_seconds else { return };
    for name in reachable(port).iter().filter_map(|endpoint| affinity_set(port, endpoint)) {
        line(out, format_args!("\tset {name} {{"));
        line(out, format_args!("\t\ttype ipv4_addr; flags dynamic,timeout; timeout {seconds}s;"));
        if let Some(known) = clients.get(&name) {
            line(out, format_args!("\t\telements = {{ {known} }}"));
        }
        line(out, format_args!("\t}}"));
    }
}

/// Parses the output of `nft list sets`.
pub fn parse_affinity_sets(listing: &str) -> AffinitySets {
    let sets = listing.split("\tset ").skip(1);
    let one = |set: &str| {
        let (name, rest) = set.split_once(" {")?;
        let elements = rest.split_once("elements = {")?.1.split_once('}')?.0;
        let words: Vec<&str> = elements.split_whitespace().collect();
        Some((name.to_owned(), words.join(" ")))
    };
    sets.filter_map(one).collect()
}

/// Returns the union of cluster and local endpoints.
fn reachable(port: &ServicePort) -> Vec<SocketAddrV4> {
    let all = port.cluster_endpoints.iter().chain(&port.local_endpoints);
    all.copied().collect::<BTreeSet<_>>().into_iter().collect()
}

fn endpoint_chains(out: &mut String, index: usize, port: &ServicePort) {
    for (number, endpoint) in reachable(port).iter().enumerate() {
        line(out, format_args!("\tchain endpoint-{index}-{number} {{"));
        // Masquerade hairpin traffic, so that the reply appears to come from the Service.
        line(out, format_args!("\t\tip saddr {} meta mark set meta mark | {MASQUERADE_MARK}", endpoint.ip()));
        if let Some(clients) = affinity_set(port, endpoint) {
            line(out, format_args!("\t\tupdate @{clients} {{ ip saddr }}"));
        }
        line(out, format_args!("\t\tmeta l4proto {} dnat to {endpoint}", port.protocol.name()));
        line(out, format_args!("\t}}"));
    }
}

/// Writes the chains for both traffic policies and the entry chain for external traffic.
fn service_chains(out: &mut String, index: usize, port: &ServicePort, cluster_cidr: Ipv4Net) {
    policy_chain(out, index, port, cluster_cidr, ("service", &port.cluster_endpoints));
    if !port.local_endpoints.is_empty() {
        policy_chain(out, index, port, cluster_cidr, ("local", &port.local_endpoints));
    }
    line(out, format_args!("\tchain external-{index} {{"));
    if port.external_policy_local {
        // externalTrafficPolicy does not apply to traffic that originates in the cluster.
        line(out, format_args!("\t\tip saddr {cluster_cidr} goto service-{index}"));
        line(
            out,
            format_args!("\t\tfib saddr type local meta mark set meta mark | {MASQUERADE_MARK} goto service-{index}"),
        );
        if !port.local_endpoints.is_empty() {
            line(out, format_args!("\t\tgoto local-{index}"));
        }
    } else {
        // The endpoint may be on another node, and replies must return through this one.
        line(out, format_args!("\t\tmeta mark set meta mark | {MASQUERADE_MARK}"));
        line(out, format_args!("\t\tgoto service-{index}"));
    }
    line(out, format_args!("\t}}"));
}

/// Spreads connections over the endpoints of one traffic policy.
fn policy_chain(
    out: &mut String,
    index: usize,
    port: &ServicePort,
    cluster_cidr: Ipv4Net,
    (name, endpoints): (&str, &[SocketAddrV4]),
) {
    line(out, format_args!("\tchain {name}-{index} {{"));
    // Names are ASCII.
    line(out, format_args!("\t\tcomment \"{}\"", port.name.get(..COMMENT_MAX).unwrap_or(&port.name)));
    // Replies to clients outside the pod network must return through this node.
    let to_service = format!("ip daddr {} ip saddr != {cluster_cidr}", port.cluster_ip);
    line(out, format_args!("\t\t{to_service} meta mark set meta mark | {MASQUERADE_MARK}"));
    let reachable = reachable(port);
    let numbered = reachable.iter().enumerate().filter(|(_, endpoint)| endpoints.contains(endpoint));
    let mut choices = Vec::new();
    for (choice, (number, endpoint)) in numbered.enumerate() {
        if let Some(clients) = affinity_set(port, endpoint) {
            line(out, format_args!("\t\tip saddr @{clients} goto endpoint-{index}-{number}"));
        }
        choices.push(format!("{choice} : goto endpoint-{index}-{number}"));
    }
    line(out, format_args!("\t\tnumgen random mod {} vmap {{ {} }}", choices.len(), choices.join(", ")));
    line(out, format_args!("\t}}"));
}

/// Writes the chain that enforces loadBalancerSourceRanges.
fn firewall_chain(out: &mut String, index: usize, port: &ServicePort, node_address: Option<Ipv4Addr>) {
    let ranges = &port.load_balancer_source_ranges;
    if ranges.is_empty() {
        return;
    }
    let mut sources = ranges.clone();
    // If the load balancer IP is local, the node's own connections use it as their source.
    if node_address.is_some_and(|node| ranges.iter().any(|range| range.contains(&node))) {
        sources.extend(port.load_balancer_ips.iter().copied().map(Ipv4Net::from));
    }
    line(out, format_args!("\tchain firewall-{index} {{"));
    line(out, format_args!("\t\tip saddr != {{ {} }} drop", list(Ipv4Net::aggregate(&sources))));
    line(out, format_args!("\t}}"));
}

/// A frontend's entries in the three verdict maps.
struct Verdicts {
    service: Option<String>,
    firewall: Option<String>,
    no_endpoint: Option<&'static str>,
}

fn verdicts(index: usize, port: &ServicePort, traffic: Traffic) -> Verdicts {
    let is_internal = traffic == Traffic::Internal;
    let is_local = if is_internal { port.internal_policy_local } else { port.external_policy_local };
    let chain = match (is_internal, is_local) {
        (true, true) => "local",
        (true, false) => "service",
        (false, _) => "external",
    };
    let has_endpoints = !port.cluster_endpoints.is_empty();
    // With only remote endpoints, drop rather than reject: the Service itself is up.
    let is_remote_only = is_local && port.local_endpoints.is_empty();
    let is_guarded = traffic == Traffic::LoadBalancer && !port.load_balancer_source_ranges.is_empty();
    Verdicts {
        // In-cluster traffic to an external address can still reach remote endpoints.
        service: (has_endpoints && !(is_internal && is_remote_only)).then(|| format!("goto {chain}-{index}")),
        firewall: is_guarded.then(|| format!("goto firewall-{index}")),
        no_endpoint: match (has_endpoints, is_remote_only) {
            (false, _) => Some("goto reject-chain"),
            (true, true) => Some("drop"),
            (true, false) => None,
        },
    }
}

fn maps(out: &mut String, ports: &[ServicePort], network: &Network) {
    let (mut services, mut firewall, mut no_endpoints) = (Vec::new(), Vec::new(), Vec::new());
    for ((address, protocol, number), (index, traffic)) in frontends(ports, network.node_address) {
        let key = format!("{address} . {} . {number}", protocol.name());
        let verdicts = verdicts(index, &ports[index], traffic);
        services.extend(verdicts.service.map(|verdict| format!("{key} : {verdict}")));
        firewall.extend(verdicts.firewall.map(|verdict| format!("{key} : {verdict}")));
        no_endpoints.extend(verdicts.no_endpoint.map(|verdict| format!("{key} : {verdict}")));
    }
    let frontend = "type ipv4_addr . inet_proto . inet_service : verdict";
    let cluster_ips: BTreeSet<Ipv4Addr> = ports.iter().map(|port| port.cluster_ip).collect();
    declare(out, "map service-ips", frontend, list(services));
    declare(out, "map firewall-ips", frontend, list(firewall));
    declare(out, "map no-endpoint-services", frontend, list(no_endpoints));
    declare(out, "set cluster-ips", "type ipv4_addr", list(cluster_ips));
    declare(out, "set service-cidrs", "type ipv4_addr; flags interval", list(&network.service_cidrs));
}

fn list(elements: impl IntoIterator<Item = impl Display>) -> String {
    elements.into_iter().map(|element| element.to_string()).collect::<Vec<_>>().join(",\n\t\t\t")
}

fn declare(out: &mut String, name: &str, kind: &str, elements: String) {
    line(out, format_args!("\t{name} {{"));
    line(out, format_args!("\t\t{kind}"));
    if !elements.is_empty() {
        line(out, format_args!("\t\telements = {{ {elements} }}"));
    }
    line(out, format_args!("\t}}"));
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use netlink::Protocol;

    /// Builds endpoints from the last octets of their addresses.
    pub fn endpoints(last: &[u8]) -> Vec<SocketAddrV4> {
        last.iter().map(|last| SocketAddrV4::new([10, 244, 0, *last].into(), 8080)).collect()
    }

    /// Port 80 of a Service with an external IP.
    pub fn port(last: &[u8]) -> ServicePort {
        ServicePort {
            name: "default/web:http".to_owned(),
            created: String::new(),
            cluster_ip: [10, 96, 0, 9].into(),
            protocol: Protocol::Tcp,
            port: 80,
            node_port: None,
            external_ips: vec![[192, 0, 2, 7].into()],
            load_balancer_ips: Vec::new(),
            load_balancer_source_ranges: Vec::new(),
            internal_policy_local: false,
            external_policy_local: false,
            cluster_endpoints: endpoints(last),
            local_endpoints: Vec::new(),
            serving_endpoints: BTreeSet::new(),
            affinity_seconds: None,
        }
    }

    fn network() -> Network {
        Network {
            cluster_cidr: "10.244.0.0/16".parse().unwrap(),
            service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
            node_address: Some([192, 0, 2, 1].into()),
        }
    }

    fn rules(port: ServicePort) -> String {
        rule_set(&[port], &network(), &AffinitySets::new())
    }

    /// The lines of one chain, set or map.
    fn body<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
        let rest = text.split_once(&format!("\t{name} {{\n")).unwrap_or_else(|| panic!("no {name} in {text}")).1;
        rest.lines().take_while(|line| *line != "\t}").map(str::trim).collect()
    }

    #[test]
    fn packets_are_routed_by_traffic_policy_and_endpoints() {
        let open = ServicePort {
            node_port: Some(30080),
            load_balancer_ips: vec![[192, 0, 2, 8].into()],
            load_balancer_source_ranges: vec!["203.0.113.0/24".parse().unwrap()],
            ..port(&[2, 3])
        };
        let local = |last: &[u8], internal| ServicePort {
            internal_policy_local: internal,
            external_policy_local: !internal,
            local_endpoints: endpoints(last),
            ..open.clone()
        };
        let none = ServicePort { cluster_endpoints: Vec::new(), ..open.clone() };
        let (cluster, outer) =
            ("10.96.0.9 . tcp . 80", ["192.0.2.1 . tcp . 30080", "192.0.2.7 . tcp . 80", "192.0.2.8 . tcp . 80"]);
        for (name, port, inside, outside) in [
            ("policy Cluster", open.clone(), (Some("goto service-0"), None), (Some("goto external-0"), None)),
            ("no endpoints", none, (None, Some("goto reject-chain")), (None, Some("goto reject-chain"))),
            ("internal Local", local(&[3], true), (Some("goto local-0"), None), (Some("goto external-0"), None)),
            ("internal Local, all elsewhere", local(&[], true), (None, Some("drop")), (Some("goto external-0"), None)),
            ("external Local", local(&[3], false), (Some("goto service-0"), None), (Some("goto external-0"), None)),
            (
                "external Local, all elsewhere",
                local(&[], false),
                (Some("goto service-0"), None),
                (Some("goto external-0"), Some("drop")),
            ),
        ] {
            let text = rules(port);
            let verdict = |map: &str, key: &str| {
                let found = body(&text, map).into_iter().find_map(|line| line.split_once(&format!("{key} : ")));
                found.map(|(_, verdict)| verdict.trim_end_matches([',', '}', ' ']).to_owned())
            };
            for (key, (service, no_endpoint)) in
                std::iter::once((cluster, inside)).chain(outer.map(|key| (key, outside)))
            {
                assert_eq!(verdict("map service-ips", key).as_deref(), service, "{name}: {key}");
                assert_eq!(verdict("map no-endpoint-services", key).as_deref(), no_endpoint, "{name}: {key}");
                let guarded = key.starts_with("192.0.2.8").then_some("goto firewall-0");
                assert_eq!(verdict("map firewall-ips", key).as_deref(), guarded, "{name}: {key}");
            }
        }
    }

    #[test]
    fn a_service_spreads_over_its_endpoints() {
        let text = rules(port(&[2, 3]));
        let choice = "numgen random mod 2 vmap { 0 : goto endpoint-0-0, 1 : goto endpoint-0-1 }";
        assert_eq!(body(&text, "chain service-0").last(), Some(&choice));
        assert_eq!(body(&text, "chain endpoint-0-1").last(), Some(&"meta l4proto tcp dnat to 10.244.0.3:8080"));
        assert_eq!(body(&text, "chain external-0"), ["meta mark set meta mark | 0x4000", "goto service-0"]);
    }

    #[test]
    fn external_policy_local_preserves_source_and_exempts_cluster_traffic() {
        let local = |last: &[u8]| {
            let port = ServicePort { external_policy_local: true, local_endpoints: endpoints(last), ..port(&[2, 3]) };
            body(&rules(port), "chain external-0").into_iter().map(str::to_owned).collect::<Vec<_>>()
        };
        let own = [
            "ip saddr 10.244.0.0/16 goto service-0",
            "fib saddr type local meta mark set meta mark | 0x4000 goto service-0",
        ];
        assert_eq!(local(&[3]), [own[0], own[1], "goto local-0"]);
        assert_eq!(local(&[]), own);
    }

    #[test]
    fn source_ranges_guard_the_load_balancer() {
        let guarded = |ranges: &[&str]| {
            let ranges = ranges.iter().map(|range| range.parse().unwrap()).collect();
            let address = vec![[198, 51, 100, 8].into()];
            let port = ServicePort { load_balancer_ips: address, load_balancer_source_ranges: ranges, ..port(&[2]) };
            body(&rules(port), "chain firewall-0").join(" ")
        };
        assert_eq!(guarded(&["203.0.113.0/24"]), "ip saddr != { 203.0.113.0/24 } drop");
        let with_node = guarded(&["192.0.2.0/24", "203.0.113.0/24"]);
        assert!(with_node.contains("198.51.100.8/32"), "the node comes from the address itself: {with_node}");
    }

    #[test]
    fn session_affinity_pins_clients() {
        let sticky = ServicePort { affinity_seconds: Some(60), ..port(&[2, 3]) };
        let first = "clients-60s-10.96.0.9/tcp/80-10.244.0.2/8080";
        let listing = format!(
            "table ip kube-proxy {{\n\tset {first} {{\n\t\ttype ipv4_addr\n\t\telements = {{ 10.244.0.7 expires 9s,\n\t\t\t     10.244.0.8 expires 5s }}\n\t}}\n\tset other {{\n\t\ttype ipv4_addr\n\t}}\n}}\n"
        );
        let clients = parse_affinity_sets(&listing);
        let known = "10.244.0.7 expires 9s, 10.244.0.8 expires 5s";
        assert_eq!(clients, AffinitySets::from([(first.to_owned(), known.to_owned())]));
        let with = |port| rule_set(&[port], &network(), &clients);
        let shorter = with(ServicePort { affinity_seconds: Some(9), ..sticky.clone() });
        assert!(!shorter.contains(known), "longer than they may stay");
        let other = with(ServicePort { port: 81, ..sticky.clone() });
        assert!(!other.contains(known), "affinity is kept for each port");
        let text = with(sticky);
        assert_eq!(text.matches(&format!("elements = {{ {known} }}")).count(), 1);
        assert!(text.contains(&format!("\t\tip saddr @{first} goto endpoint-0-0\n")), "{text}");
        assert!(text.contains(&format!("\t\tupdate @{first} {{ ip saddr }}\n")), "{text}");
    }

    #[test]
    fn long_names_are_truncated_to_kernel_limit() {
        let text = rules(ServicePort { name: "n".repeat(189), ..port(&[2]) });
        assert_eq!(body(&text, "chain service-0")[0], format!("comment \"{}\"", "n".repeat(128)));
    }
}
