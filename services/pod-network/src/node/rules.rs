//! Renders the nftables rules for pod traffic, one table per family. Pure.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;

use ipnet::IpNet;
use node_services::MACHINE_PORTS;

use super::plan::{NextHop, Plan};
use super::tunnels::{VXLAN, VXLAN_PORT, WIREGUARD};
use crate::INTERFACE_PREFIX;
use crate::family::Family;

/// The name of the table in each family.
pub const TABLE: &str = "corten-pod-network";

/// Renders commands that replace the tables. A pod can send IPv4 in any cluster, so that table always exists.
pub fn rules(plan: &Plan, cluster: &[IpNet], non_masquerade: &[IpNet]) -> String {
    let mut text = String::new();
    for family in [Family::Ipv4, Family::Ipv6] {
        let mut table = Table { family, body: String::new() };
        let range = table.any_of(cluster);
        if family == Family::Ipv6 && range.is_none() {
            continue;
        }
        table.reverse_path();
        table.untrack_machine_ports(range.as_deref());
        table.unused_addresses(plan);
        table.guard_vxlan(plan);
        table.guard_wireguard(plan);
        if let Some(range) = range {
            table.masquerade(plan, &range, non_masquerade);
        }
        let name = format!("table {} {TABLE}", family.keyword());
        text += &format!("{name}\ndelete {name}\n{name} {{\n{}}}\n", table.body);
    }
    text
}

/// Renders the reserved ports of a protocol as a set.
fn machine_ports(protocol: &str) -> String {
    let ports = MACHINE_PORTS.iter().filter(|port| port.protocol == protocol).map(|port| port.number.to_string());
    format!("{{ {} }}", ports.collect::<Vec<_>>().join(", "))
}

struct Table {
    family: Family,
    body: String,
}

impl Table {
    /// Drops packets with a spoofed source by strict reverse path filtering (RFC 3704), before connection tracking
    /// could take a forged reset or reply for a part of somebody's connection. The kernel's own `rp_filter` runs later,
    /// is skipped for connected UDP sockets of the node, and does not exist for IPv6.
    fn reverse_path(&mut self) {
        let mut matches = vec!["fib saddr . iif oif 0"];
        if self.family == Family::Ipv6 {
            // A pod needs no link-local traffic: no neighbour or router discovery, and no redirects.
            matches.splice(..0, ["ip6 saddr { ::, fe80::/10 }", "ip6 daddr ff00::/8", "icmpv6 type 133-137"]);
        }
        let rules = matches.iter().map(|packets| format!("iifname \"{INTERFACE_PREFIX}*\" {packets} counter drop"));
        self.chain("reverse-path", "filter hook prerouting priority raw", rules);
    }

    /// Exempts the machine's own TCP ports from conntrack, so that they stay reachable when pods have filled its table.
    /// The kernel then drops every packet that needs a new entry.
    ///
    /// The port alone does not distinguish such a connection from a translated one, so a set records the clients that
    /// connected directly. A client that does not fit into the set, or expires from it, is tracked as usual.
    fn untrack_machine_ports(&mut self, pods: Option<&str>) {
        let ip = self.family.keyword();
        let kind = self.family.address_type();
        let ports = machine_ports("tcp");
        for (name, key) in [("direct-clients", format!("{kind} . inet_service")), ("direct-rates", kind.to_owned())] {
            self.body += &format!("\tset {name} {{ type {key}; size 65535; flags dynamic, timeout; timeout 2m; }}\n");
        }
        let sender = format!("{ip} saddr . tcp sport");
        let receiver = format!("{ip} daddr . tcp dport");
        let no_pod = pods.map_or_else(String::new, |pods| format!("{ip} saddr != {pods}"));
        let arriving = format!("tcp dport {ports} iifname != \"lo\" {no_pod} fib daddr type local");
        // The pods of another node arrive from its address, and must not fill the set.
        let rate = format!("update @direct-rates {{ {ip} saddr limit rate 10/second burst 100 packets }}");
        let inbound = [
            format!("{arriving} tcp flags & (syn | ack) == syn {rate} update @direct-clients {{ {sender} }}"),
            format!("{arriving} {sender} @direct-clients notrack"),
        ];
        self.chain("machine-ports-prerouting", "filter hook prerouting priority raw + 1", inbound);
        let loopback = if self.family == Family::Ipv4 { "127.0.0.1" } else { "::1" };
        let renew = format!("tcp flags & rst == 0 update @direct-clients {{ {receiver} }}");
        let outbound = [
            format!("tcp sport {ports} {receiver} @direct-clients notrack {renew}"),
            format!("{ip} daddr {loopback} tcp dport {ports} notrack"),
            format!("{ip} saddr {loopback} tcp sport {ports} notrack"),
        ];
        self.chain("machine-ports-output", "filter hook output priority raw", outbound);
    }

    /// Rejects packets for unallocated addresses of this node's pod CIDR. They would follow the default route, and
    /// their sender would time out.
    fn unused_addresses(&mut self, plan: &Plan) {
        let Some(own) = self.family.network(&plan.subnets) else { return };
        let rule = format!("{} daddr {} oifname != \"{INTERFACE_PREFIX}*\"", self.family.keyword(), own.trunc());
        // The kernel limits the rate of ICMP errors, and counts its redirects against it.
        let rules = [format!("{rule} reject with tcp reset"), format!("{rule} reject")];
        self.chain("unused-addresses", "filter hook forward priority filter", rules);
    }

    /// Accepts VXLAN only as the kernels of peers send it, since it carries any source address.
    ///
    /// Genuine packets are exempt from connection tracking, which also keeps Services and host ports away from them;
    /// whatever else arrives at the port is dropped. A pod could still have its packet masqueraded to the address of
    /// its node, so no node forwards anything to a peer's port.
    fn guard_vxlan(&mut self, plan: &Plan) {
        let peers = plan.peers.iter().filter_map(|peer| match peer.next_hop {
            NextHop::Vxlan { endpoint } if self.has(endpoint) => Some(endpoint),
            _ => None,
        });
        let peers: BTreeSet<IpAddr> = peers.collect();
        let Some(own) = plan.endpoint.filter(|_| !peers.is_empty()) else { return };
        let ip = self.family.keyword();
        let port = format!("udp dport {VXLAN_PORT}");
        self.set("vxlan-peers", "", peers);
        let outside = format!("iifname != \"{INTERFACE_PREFIX}*\" iifname != {{ \"{VXLAN}\", \"{WIREGUARD}\" }}");
        let from_peer = format!("{ip} saddr @vxlan-peers {ip} daddr {own}");
        let to_peer = format!("{ip} daddr @vxlan-peers");
        for (hook, priority, rule) in [
            ("prerouting", "raw", format!("{from_peer} {outside} notrack")),
            ("input", "filter", "ct state != untracked counter drop".to_owned()),
            ("forward", "filter", format!("{to_peer} counter drop")),
            ("output", "raw", format!("{to_peer} notrack")),
        ] {
            let base = format!("filter hook {hook} priority {priority}");
            self.chain(&format!("vxlan-{hook}"), &base, [format!("{port} {rule}")]);
        }
    }

    /// Keeps the traffic of WireGuard's peers off other links. Without its route it would follow the default route in
    /// the clear, and anybody on the way could forge it.
    fn guard_wireguard(&mut self, plan: &Plan) {
        let encrypted: BTreeSet<IpNet> =
            plan.encrypted.iter().filter(|net| self.has(net.addr())).map(IpNet::trunc).collect();
        if encrypted.is_empty() {
            return;
        }
        self.set("encrypted", " flags interval;", encrypted);
        for (hook, priority, address, link) in
            [("prerouting", "raw", "saddr", "iifname"), ("postrouting", "filter", "daddr", "oifname")]
        {
            let elsewhere = format!("{link} != \"{INTERFACE_PREFIX}*\" {link} != {{ \"lo\", \"{WIREGUARD}\" }}");
            let rule = format!("{} {address} @encrypted {elsewhere} counter drop", self.family.keyword());
            self.chain(&format!("encrypted-{hook}"), &format!("filter hook {hook} priority {priority}"), [rule]);
        }
    }

    /// Masquerades what leaves the pod network, since nobody outside can route to pods. Replies must take the way of
    /// their requests, so it also masquerades what enters a tunnel from outside, and what goes around a tunnel to the
    /// node at its end.
    fn masquerade(&mut self, plan: &Plan, range: &str, non_masquerade: &[IpNet]) {
        let ip = self.family.keyword();
        let multicast = if self.family == Family::Ipv4 { "224.0.0.0/4" } else { "ff00::/8" };
        let mut rules = vec![
            format!("oifname {{ \"{VXLAN}\", \"{WIREGUARD}\" }} {ip} saddr != {range} masquerade"),
            format!("{ip} saddr != {range} return"),
        ];
        let exempt: Vec<IpNet> = non_masquerade.iter().filter(|net| self.has(net.addr())).map(IpNet::trunc).collect();
        let tunnelled =
            plan.peers.iter().filter(|peer| peer.next_hop != NextHop::Direct).flat_map(|peer| &peer.addresses);
        let tunnelled: BTreeSet<&IpAddr> = tunnelled.filter(|ip| exempt.iter().any(|net| net.contains(*ip))).collect();
        if !tunnelled.is_empty() {
            self.set("tunnel-ends", "", tunnelled);
            rules.push(format!("{ip} daddr @tunnel-ends masquerade"));
        }
        rules.extend(exempt.iter().map(|network| format!("{ip} daddr {network} return")));
        // Two pods that dial at once would otherwise be given the same port, and one would lose its SYN. UDP keeps its
        // port, on which NAT traversal relies.
        rules.push(format!("{ip} daddr != {range} meta l4proto tcp masquerade fully-random"));
        // If a pod kept a port of the machine, the packets of a tunnel's peer would count as replies to the pod.
        rules.push(format!("{ip} daddr != {range} udp sport {} masquerade fully-random", machine_ports("udp")));
        rules.push(format!("{ip} daddr != {range} {ip} daddr != {multicast} masquerade"));
        self.chain("postrouting", "nat hook postrouting priority srcnat", rules);
    }

    /// Renders what matches the networks of this family, if there are any.
    fn any_of(&self, networks: &[IpNet]) -> Option<String> {
        let mut own: Vec<_> =
            networks.iter().filter(|net| self.has(net.addr())).map(|net| net.trunc().to_string()).collect();
        if own.len() > 1 { Some(format!("{{ {} }}", own.join(", "))) } else { own.pop() }
    }

    fn has(&self, address: IpAddr) -> bool {
        Family::of(address) == self.family
    }

    fn set(&mut self, name: &str, flags: &str, elements: BTreeSet<impl Display>) {
        let elements = elements.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let kind = self.family.address_type();
        self.body += &format!("\tset {name} {{ type {kind};{flags} elements = {{ {elements} }} }}\n");
    }

    fn chain(&mut self, name: &str, base: &str, rules: impl IntoIterator<Item = String>) {
        let rules: String = rules.into_iter().map(|rule| format!("\t\t{rule}\n")).collect();
        self.body += &format!("\tchain {name} {{\n\t\ttype {base}; policy accept;\n{rules}\t}}\n");
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::tests::{DUAL, IPV4, MIXED, networks, planned};
    use super::*;

    fn rendered(cluster: &str, nodes: usize, exempt: &str) -> String {
        rules(&planned(cluster, &MIXED[..nodes], 1500, None), &networks(cluster), &networks(exempt))
    }

    /// Scenarios in namespaces cannot load the rules for WireGuard, since the host's kernel may lack it.
    #[test]
    #[ignore = "needs root and nft"]
    #[expect(clippy::disallowed_methods, reason = "a test may block")]
    fn the_kernel_accepts_the_rules() {
        let load = |text: &str| std::process::Command::new("unshare").args(["--net", "nft", text]).output();
        assert!(load("table ip empty").is_ok_and(|output| output.status.success()), "this test needs root and nft");
        for cluster in [DUAL, "fd00:244::/56"] {
            let output = load(&rendered(cluster, 4, "192.0.2.0/24 fd00::/8")).unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        }
    }

    #[test]
    fn rules_exist_only_for_what_is_in_use() {
        let ipv6 = "fd00:244::/56";
        for (cluster, nodes, exempt, part, expected) in [
            (IPV4, 2, "", "table ip6", false),
            (IPV4, 2, "", "dport 4789", false),
            (IPV4, 2, "", "51873 } masquerade fully-random", true),
            (IPV4, 3, "", "set vxlan-peers { type ipv4_addr; elements = { 198.51.100.3 } }", true),
            (IPV4, 3, "", "encrypted", false),
            (IPV4, 4, "", "set vxlan-peers { type ipv4_addr; elements = { 198.51.100.3 } }", true),
            (DUAL, 4, "", "set vxlan-peers { type ipv6_addr", false),
            (DUAL, 4, "", "set encrypted { type ipv6_addr; flags interval; elements = { fd00:244:0:3::/64 } }", true),
            (DUAL, 4, "", "tunnel-ends", false),
            (DUAL, 4, "192.0.2.9/24 fd00:9::/32", "ip daddr 192.0.2.0/24 return\n\t\tip daddr != 10.244", true),
            (DUAL, 4, "192.0.2.0/24", "set tunnel-ends { type ipv4_addr; elements = { 192.0.2.4 } }", true),
            (ipv6, 3, "", "ip6 saddr @vxlan-peers ip6 daddr fd00:1::1", true),
            (ipv6, 3, "", "table ip corten-pod-network {\n\tchain reverse-path", true),
        ] {
            let text = rendered(cluster, nodes, exempt);
            assert_eq!(text.contains(part), expected, "{part}\n{text}");
        }
    }
}
