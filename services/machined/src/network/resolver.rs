//! /run/resolv.conf and /run/hosts, which /etc points to. Pure.

use std::fmt::Write as _;
use std::net::IpAddr;

use machine_config::network::Network;

use crate::files::Entry;

/// A resolver reads three servers at most (resolv.conf(5)).
const MAX_SERVERS: usize = 3;

pub(super) fn servers<'a>(network: &'a Network, offered: &'a [IpAddr]) -> impl Iterator<Item = &'a IpAddr> {
    let servers = if network.nameservers.is_empty() { offered } else { &network.nameservers };
    servers.iter().take(MAX_SERVERS)
}

pub(super) fn files(network: &Network, offered: &[IpAddr], hostname: &str, address: Option<IpAddr>) -> [Entry; 2] {
    let mut resolv = String::new();
    for server in servers(network, offered) {
        let _ = writeln!(resolv, "nameserver {server}");
    }
    if !network.search_domains.is_empty() {
        let _ = writeln!(resolv, "search {}", network.search_domains.join(" "));
    }
    let mut hosts = "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n".to_owned();
    let own = address.unwrap_or(IpAddr::from([127, 0, 0, 1]));
    let _ = writeln!(hosts, "{own} {hostname}");
    for entry in &network.extra_hosts {
        let _ = writeln!(hosts, "{} {}", entry.ip, entry.aliases.join(" "));
    }
    [Entry::public("/run/resolv.conf", resolv), Entry::public("/run/hosts", hosts)]
}

#[cfg(test)]
mod tests {
    use machine_config::network::{HostEntry, Network};

    use super::files;

    #[test]
    fn configured_servers_replace_offered_ones() {
        let ip = |s: &str| s.parse().unwrap();
        let offered = [ip("10.0.2.3"), ip("1.1.1.1"), ip("2.2.2.2"), ip("3.3.3.3")];
        let [resolv, hosts] = files(&Network::default(), &offered, "n1", Some(ip("10.0.2.15")));
        assert_eq!(resolv.content, "nameserver 10.0.2.3\nnameserver 1.1.1.1\nnameserver 2.2.2.2\n");
        assert!(hosts.content.ends_with("10.0.2.15 n1\n"));
        let network = Network {
            nameservers: vec![ip("9.9.9.9")],
            search_domains: vec!["a.example".into(), "b.example".into()],
            extra_hosts: vec![HostEntry { ip: ip("192.0.2.7"), aliases: vec!["nas".into(), "registry".into()] }],
            ..Network::default()
        };
        let [resolv, hosts] = files(&network, &offered, "n1", None);
        assert_eq!(resolv.content, "nameserver 9.9.9.9\nsearch a.example b.example\n");
        assert!(hosts.content.ends_with("127.0.0.1 n1\n192.0.2.7 nas registry\n"));
    }
}
