//! Renders /run/resolv.conf, /run/hosts and /run/hostname, to which the files in /etc are symlinks. "Offered" servers
//! and domains are those from DHCP.

use std::fmt::Write as _;
use std::net::IpAddr;

use apimachinery::names::dns1123_label;
use machine_config::network::Network;

use crate::host::files::Entry;

/// A resolver reads three servers at most (resolv.conf(5)).
const MAX_SERVERS: usize = 3;
/// The limit on the number of offered search domains. Each one adds a DNS query to most lookups that a pod makes for a
/// name outside the cluster.
const MAX_OFFERED_DOMAINS: usize = 6;
/// The limit on the total length of the offered domains. Pods get them in addition to the cluster's domains, and musl
/// ignores a search line that reaches 256 bytes.
const MAX_OFFERED_BYTES: usize = 128;

pub(super) fn servers<'a>(network: &'a Network, offered: &'a [IpAddr]) -> impl Iterator<Item = &'a IpAddr> {
    let servers = if network.nameservers.is_empty() { offered } else { &network.nameservers };
    servers.iter().take(MAX_SERVERS)
}

/// Returns the configured search domains, else the first offered ones that are DNS names and fit the limits.
fn search_domains(network: &Network, offered: &[String]) -> Vec<String> {
    if !network.search_domains.is_empty() {
        return network.search_domains.clone();
    }
    let mut kept: Vec<String> = Vec::new();
    for name in offered {
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        // This is the length of the list with `name` added. Each earlier name is followed by a space.
        let bytes = kept.iter().map(|other| other.len() + 1).sum::<usize>() + name.len();
        let fits = kept.len() < MAX_OFFERED_DOMAINS && bytes <= MAX_OFFERED_BYTES;
        // `dns1123_label` returns a list of validation errors.
        let is_dns_name = name.split('.').all(|label| dns1123_label(label).is_empty());
        if fits && !kept.contains(&name) && is_dns_name {
            kept.push(name);
        }
    }
    kept
}

pub(super) fn files(
    network: &Network,
    offered: &[IpAddr],
    offered_domains: &[String],
    hostname: &str,
    address: Option<IpAddr>,
) -> [Entry; 3] {
    let mut resolv = String::new();
    for server in servers(network, offered) {
        let _ = writeln!(resolv, "nameserver {server}");
    }
    let domains = search_domains(network, offered_domains);
    if !domains.is_empty() {
        let _ = writeln!(resolv, "search {}", domains.join(" "));
    }
    let mut hosts = "127.0.0.1 localhost\n::1 localhost ip6-localhost ip6-loopback\n".to_owned();
    let own = address.unwrap_or(IpAddr::from([127, 0, 0, 1]));
    // `hostname --fqdn` prints the first name.
    let names = network.fqdn().map_or_else(|| hostname.to_owned(), |fqdn| format!("{fqdn} {hostname}"));
    let _ = writeln!(hosts, "{own} {names}");
    for entry in &network.extra_hosts {
        let _ = writeln!(hosts, "{} {}", entry.ip, entry.aliases.join(" "));
    }
    [
        Entry::public("/run/resolv.conf", resolv),
        Entry::public("/run/hosts", hosts),
        Entry::public("/run/hostname", format!("{hostname}\n")),
    ]
}

#[cfg(test)]
mod tests {
    use machine_config::network::{HostEntry, Network};

    use super::files;

    #[test]
    fn offered_search_domains_are_checked_and_bounded() {
        let a = "a".repeat(63);
        let b = "b".repeat(63);
        for (offered, expected) in [
            // Names are normalized, and duplicates are dropped.
            ("A.example.,a.example,b".to_owned(), "search a.example b\n".to_owned()),
            // None of these names is valid.
            (format!(",.,a..b,-a,a b,a\\.b,a\nnameserver 192.0.2.1,{a}a"), String::new()),
            // At most six names are kept.
            ("a,b,c,d,e,f,g".to_owned(), "search a b c d e f\n".to_owned()),
            // The third name would exceed 128 bytes.
            (format!("{a},{b},c"), format!("search {a} {b}\n")),
        ] {
            let offered: Vec<String> = offered.split(',').map(str::to_owned).collect();
            let [resolv, ..] = files(&Network::default(), &[], &offered, "n1", None);
            assert_eq!(resolv.content, expected);
        }
    }

    #[test]
    fn configured_servers_replace_offered_ones() {
        let ip = |s: &str| s.parse().unwrap();
        let offered = [ip("10.0.2.3"), ip("1.1.1.1"), ip("2.2.2.2"), ip("3.3.3.3")];
        let [resolv, hosts, _] = files(&Network::default(), &offered, &[], "n1", Some(ip("10.0.2.15")));
        assert_eq!(resolv.content, "nameserver 10.0.2.3\nnameserver 1.1.1.1\nnameserver 2.2.2.2\n");
        assert!(hosts.content.ends_with("10.0.2.15 n1\n"));
        let network = Network {
            hostname: Some("n1".into()),
            domain: Some("lab".into()),
            nameservers: vec![ip("9.9.9.9")],
            search_domains: vec!["a.example".into(), "b.example".into()],
            extra_hosts: vec![HostEntry { ip: ip("192.0.2.7"), aliases: vec!["nas".into(), "registry".into()] }],
            ..Network::default()
        };
        let [resolv, hosts, _] = files(&network, &offered, &["c.example".to_owned()], "n1", None);
        assert_eq!(resolv.content, "nameserver 9.9.9.9\nsearch a.example b.example\n");
        assert!(hosts.content.ends_with("127.0.0.1 n1.lab n1\n192.0.2.7 nas registry\n"));
    }
}
