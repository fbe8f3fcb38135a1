//! Renders the firewall's table in the syntax of nft. The sets of machines are left empty, for `kernel.rs` to fill.
//!
//! The table filters in prerouting, before DNAT, since an input chain never sees node ports and host ports. The service
//! `pod-network` exempts the machine's own ports from connection tracking, so a rule must admit every packet of a
//! connection, and not only the first.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};

use bgp_api::Remote;
use ipnet::IpNet;
use machine_config::{Config, Firewall, FirewallRule, Role};
use netboot_api::{DHCP_PORT, HTTP_PORT, PXE_PORT, TFTP_PORT};

use crate::identity::discovery;

pub(super) const TABLE: &str = "corten-firewall";

/// The ports of etcd (2379, 2380), the kubelet (10250), telemetry (10261), and the pod network's VXLAN (4789) and
/// WireGuard (51873) tunnels. They are closed to hosts outside the cluster, even if the default is to accept.
const INTERNAL: [&str; 2] = ["tcp dport { 2379, 2380, 10250, 10261 }", "udp dport { 4789, 51873 }"];
/// BGP, and BFD over a single hop.
const ROUTING: [&str; 2] = ["tcp dport 179", "udp dport 3784"];
/// The port to which the control plane connects to find out whether a machine runs the gateway.
const GATEWAY_PRESENCE: &str = "tcp dport 61000";
/// Protocols are given by number wherever nft would have to look their name up in /etc/protocols.
const VRRP: &str = "meta l4proto 112";
/// ICMP (1), IGMP (2) and ICMPv6 (58).
const ICMP_AND_IGMP: &str = "meta l4proto { 1, 2, 58 }";

/// Returns the name of the nft set that holds the cluster's machines in the family of `address`.
pub(super) fn set_of(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "machines-ip" } else { "machines-ip6" }
}

/// Renders the whole table. `subnets` are those of the machine's own addresses.
///
/// The chain `host` filters the packets for this machine and for Service addresses. It admits the cluster's machines
/// and pods, and applies [`external_rules`] to all other sources.
///
/// An administrator may have to confirm new rules through the machine API, to prove that the API is still reachable. A
/// connection that was opened under the old rules must not bypass the new ones, so even established connections to the
/// API's port pass through `host`.
///
/// The set `discovering` has the source ports of this machine's recent discovery broadcasts, so that the answers are
/// admitted. Ports 68 and 546 are those of the DHCP clients. Priority -110 is just before DNAT.
pub(super) fn render(firewall: &Firewall, config: &Config, subnets: &[IpNet]) -> String {
    let api = machine_api::PORT;
    let discovery = discovery::PORT;
    let services = each_family("daddr", &config.cluster.service_subnets, "goto host").join("\n");
    let pods = each_family("saddr", &config.cluster.pod_subnets, "accept").join("\n");
    let external_rules = external_rules(firewall, config, subnets).join("\n");
    format!(
        "table inet {TABLE} {{
            set machines-ip {{ type ipv4_addr; }}
            set machines-ip6 {{ type ipv6_addr; }}
            set discovering {{ type inet_service; size 1024; flags dynamic, timeout; timeout 5s; }}
            chain host {{
                iifname \"lo\" accept
                ip saddr @machines-ip accept
                ip6 saddr @machines-ip6 accept
                {pods}
                {ICMP_AND_IGMP} accept
                udp dport {{ 68, 546 }} accept
                {external_rules}
            }}
            chain prerouting {{
                type filter hook prerouting priority -110; policy accept;
                # A connection from before these rules must not be able to confirm them.
                tcp dport {api} ct direction original fib daddr type local goto host
                ct state established,related accept
                fib daddr type {{ local, broadcast, anycast, multicast }} goto host
                {services}
            }}
            chain output {{
                type filter hook output priority 0; policy accept;
                # Connection tracking does not know the answers to a broadcast.
                udp dport {discovery} update @discovering {{ udp sport }}
            }}
        }}\n"
    )
}

/// Lists the rules for sources outside the cluster. All accepting rules come first, so the order of the configured
/// rules does not matter.
pub(super) fn external_rules(firewall: &Firewall, config: &Config, subnets: &[IpNet]) -> Vec<String> {
    let accept = |sources: &[IpNet], packets: &str| each_family("saddr", sources, &format!("{packets} accept"));
    let api = format!("tcp dport {}", machine_api::PORT);
    let query = format!("udp dport {}", discovery::PORT);
    let answer = format!("udp sport {} udp dport @discovering", discovery::PORT);
    let boot = [format!("udp dport {}", list([DHCP_PORT, TFTP_PORT, PXE_PORT])), format!("tcp dport {HTTP_PORT}")];
    // `nearby` is the traffic that is admitted from the machine's own subnets, because machines need it before they
    // know each other. For example, a machine that received no VRRP would take the virtual IP for itself.
    let mut nearby = vec![query.as_str()];
    if config.cluster.virtual_ip.is_some() {
        nearby.push(VRRP);
    }
    // `api` and `answer` are not part of `nearby`, because everything in `nearby` is closed to other sources below.
    let mut rules = [accept(subnets, &api), accept(subnets, &answer)].concat();
    if let Some(netboot) = &config.cluster.netboot
        && config.role != Role::Worker
    {
        nearby.extend(boot.iter().map(String::as_str));
        // A client's firmware has no address yet when it sends its first DHCP request.
        let sources = list(netboot.relays.iter().chain([&Ipv4Addr::UNSPECIFIED]));
        rules.push(format!("ip saddr {sources} udp dport {DHCP_PORT} accept"));
    }
    rules.extend(nearby.iter().flat_map(|packets| accept(subnets, packets)));
    let routers = routers(config);
    for router in &routers {
        rules.extend(ROUTING.map(|packets| format!("{router} {packets} accept")));
    }
    rules.extend(firewall.rules.iter().flat_map(|rule| accept(&rule.from, &ports(rule))));

    // The following ports are closed to all sources that were not accepted above.
    let configured_ports: Vec<String> = firewall.rules.iter().map(ports).collect();
    let mut closed: Vec<&str> = configured_ports.iter().map(String::as_str).chain(INTERNAL).chain(nearby).collect();
    if !routers.is_empty() {
        closed.extend(ROUTING);
    }
    if config.cluster.gateway_enabled {
        closed.push(GATEWAY_PRESENCE);
    }
    rules.extend(closed.iter().map(|packets| format!("{packets} counter drop")));
    if firewall.drops_by_default {
        // The machine API stays open unless a configured rule restricts its port.
        rules.extend([format!("{api} accept"), "counter drop".to_owned()]);
    }
    rules
}

/// Returns, for each BGP peer, an nft expression that matches the packets from that peer.
fn routers(config: &Config) -> Vec<String> {
    let peers = config.machine.network.bgp.iter().flat_map(|bgp| &bgp.peers);
    let matches = peers.map(|peer| match &peer.remote {
        Remote::Address(address) => format!("{} saddr {address}", keyword(*address)),
        // nft has no way to escape a quotation mark. One in a link's name would make nft reject the whole table.
        Remote::Link(link) => format!("iifname \"{}\" ip6 saddr fe80::/10", link.replace('"', "?")),
    });
    matches.collect()
}

fn ports(rule: &FirewallRule) -> String {
    let ranges = rule.ports.iter().map(|range| match (range.start(), range.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    });
    format!("{} dport {}", rule.protocol, list(ranges))
}

/// Returns one rule for each address family among `networks`. The rule matches these networks against `field` (`saddr`
/// or `daddr`), and ends with `rest`.
fn each_family(field: &str, networks: &[IpNet], rest: &str) -> Vec<String> {
    // Leave out any network that lies within a larger one. This keeps the rules unchanged when the machine gains or
    // loses the virtual IP, which appears as a /32 within one of the machine's subnets.
    let is_outermost =
        |net: &IpNet| !networks.iter().any(|other| other.prefix_len() < net.prefix_len() && other.contains(net));
    let mut outermost: Vec<IpNet> = networks.iter().map(IpNet::trunc).filter(is_outermost).collect();
    outermost.sort();
    outermost.dedup();
    let (ipv4, ipv6): (Vec<IpNet>, Vec<IpNet>) = outermost.into_iter().partition(|net| net.addr().is_ipv4());
    let mut rules = Vec::new();
    for (protocol, nets) in [("ip", ipv4), ("ip6", ipv6)] {
        if !nets.is_empty() {
            rules.push(format!("{protocol} {field} {} {rest}", list(nets)));
        }
    }
    rules
}

fn keyword(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Renders an anonymous nft set, such as `{ 67, 69 }`.
pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    format!("{{ {} }}", items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", "))
}
