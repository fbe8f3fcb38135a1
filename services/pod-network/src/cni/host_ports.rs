//! Implements `hostPort`. Each pod's mappings are stored in a file, and the nftables table of a family is built from
//! all its files. After a change, stale UDP and SCTP conntrack entries are deleted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::SystemTime;

use ipnet::IpNet;
use netlink::nftables::{self, Connection, Contents};
use netlink::{Flow, Protocol};
use node_services::MachinePort;

use super::config::{Network, PortMapping};
use crate::family::Family;

/// Holds one file of port mappings per pod, named after the pod IP.
const MAPPINGS_DIR: &str = "/run/cni/corten-host-ports";
pub const TABLE: &str = "corten-host-ports";

/// Finds a requested host port that is reserved for the machine.
pub fn reserved(network: &Network) -> Option<&'static MachinePort> {
    let mut mappings = network.runtime_config.port_mappings.iter();
    mappings.find_map(|mapping| MachinePort::find(mapping.protocol.name(), mapping.host_port))
}

/// Replaces the host port mappings of a pod. `interface` is the host side of its veth pair.
pub async fn set(pod: IpAddr, interface: &str, network: &Network) -> io::Result<()> {
    let mappings = &network.runtime_config.port_mappings;
    if mappings.is_empty() {
        // A previous pod with this address may never have received a DEL.
        return unset(pod, network).await;
    }
    if pod.is_ipv4() {
        // Lets processes on the node reach the port through 127.0.0.1.
        let local = format!("net.ipv4.conf.{interface}.route_localnet");
        linux::sysctl::set(&local, "1").map_err(io::Error::other)?;
    }
    let dir = Path::new(MAPPINGS_DIR);
    fs::create_dir_all(dir)?;
    fs::write(dir.join(pod.to_string()), serde_json::to_vec(mappings)?)?;
    apply(dir, Family::of(pod), &network.service_ranges).await?;
    if mappings.iter().any(|mapping| mapping.protocol != Protocol::Tcp) {
        // Best effort: new flows reach the pod regardless.
        let _ = redirect_flows(pod, mappings).await;
    }
    Ok(())
}

/// Returns whether a pod has the host ports that the runtime asks for.
pub fn are_set(pod: IpAddr, network: &Network) -> bool {
    let stored = fs::read(Path::new(MAPPINGS_DIR).join(pod.to_string())).ok();
    let stored: Option<Vec<PortMapping>> = stored.and_then(|text| serde_json::from_slice(&text).ok());
    stored.unwrap_or_default() == network.runtime_config.port_mappings
}

/// Removes all host port mappings of a pod.
pub async fn unset(pod: IpAddr, network: &Network) -> io::Result<()> {
    let dir = Path::new(MAPPINGS_DIR);
    match fs::remove_file(dir.join(pod.to_string())) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        removed => removed?,
    }
    apply(dir, Family::of(pod), &network.service_ranges).await
}

/// Rebuilds tables that another process has deleted while pods have host ports.
pub async fn restore(nftables: &Connection, service_ranges: &[IpNet]) -> io::Result<()> {
    let dir = Path::new(MAPPINGS_DIR);
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let pods: Vec<IpAddr> = names.filter_map(|name| name.to_str()?.parse().ok()).collect();
    for family in [Family::Ipv4, Family::Ipv6] {
        let Some(pod) = pods.iter().find(|pod| Family::of(**pod) == family) else { continue };
        if nftables.contents(nftables::Family::of(*pod), TABLE).await.is_ok_and(|found| found == Contents::default()) {
            apply(dir, family, service_ranges).await?;
        }
    }
    Ok(())
}

/// Deletes conntrack entries for these host ports that point to a previous pod or to none.
async fn redirect_flows(pod: IpAddr, mappings: &[PortMapping]) -> Result<usize, netlink::Error> {
    let addresses = netlink::Handle::new()?.all_addresses().await?;
    let own: Vec<IpAddr> = addresses.iter().map(|address| address.addr()).collect();
    netlink::delete_flows(|flow| mappings.iter().any(|mapping| is_stale(flow, pod, mapping, &own)))
}

/// Returns true if a flow targets the host port on one of the node's `own` addresses but is not translated to the pod.
fn is_stale(flow: &Flow, pod: IpAddr, mapping: &PortMapping, own: &[IpAddr]) -> bool {
    let address = flow.destination.ip();
    let is_here = match mapping.host_ip.parse::<IpAddr>() {
        Ok(host) if !host.is_unspecified() => host == address,
        _ => own.contains(&address),
    };
    is_here
        && Family::of(address) == Family::of(pod)
        && (flow.protocol, flow.destination.port()) == (mapping.protocol.number(), mapping.host_port)
        && flow.reply_source != SocketAddr::new(pod, mapping.container_port)
}

/// Rebuilds the table. The lock serializes concurrent plugin runs, so the last one sees all files.
async fn apply(dir: &Path, family: Family, service_ranges: &[IpNet]) -> io::Result<()> {
    let directory = File::open(dir)?;
    // The pod-network service gets here too, and a plugin run may hold the lock for as long as nft(8) takes.
    let _lock = daemon::task::blocking(move || directory.lock().map(|()| directory)).await?;
    let mut pods = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Some(pod) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // The file may be gone by now, or truncated by a failed attempt.
        let (Ok(file), Ok(text)) = (entry.metadata(), fs::read(entry.path())) else { continue };
        let Ok(mappings) = serde_json::from_slice(&text) else { continue };
        pods.push(Pod { since: file.modified()?, address: pod, mappings });
    }
    pods.sort_by_key(|pod| pod.since);
    netlink::nft(&rules(family, &pods, family.network(service_ranges))).await.map(drop)
}

struct Pod {
    since: SystemTime,
    address: IpAddr,
    mappings: Vec<PortMapping>,
}

/// Renders the table. If several pods claim a port, the newest wins: the others have terminated and await removal.
///
/// A host port without a host IP applies to all local addresses except cluster IPs, since cluster DNS has one on every
/// node. Services also take precedence when a load balancer IP or external IP is local, so these chains have a later
/// priority than kube-proxy's. A host IP counts only while it is local, or a pod could take the traffic to any host.
fn rules(family: Family, pods: &[Pod], service_range: Option<IpNet>) -> String {
    let mut targets = BTreeMap::new();
    let pods = pods.iter().filter(|pod| Family::of(pod.address) == family);
    for (pod, mapping) in pods.flat_map(|pod| pod.mappings.iter().map(move |mapping| (pod, mapping))) {
        let host = match mapping.host_ip.parse::<IpAddr>() {
            Ok(host) if Family::of(host) == family => Some(host).filter(|host| !host.is_unspecified()),
            Err(_) if mapping.host_ip.is_empty() => None,
            _ => continue,
        };
        let target = SocketAddr::new(pod.address, mapping.container_port);
        targets.insert((host, mapping.protocol, mapping.host_port), target);
    }
    let ip = family.keyword();
    let address_type = family.address_type();
    let mut chains = String::new();
    let mut own = Vec::new();
    let mut any = Vec::new();
    for (number, ((host, protocol, port), target)) in targets.into_iter().enumerate() {
        let protocol = protocol.name();
        let pod = target.ip();
        // Hairpin traffic needs masquerading, or the pod would see its own address as the source.
        chains.push_str(&format!(
            "\tchain port-{number} {{\n\
             \t\t{ip} saddr {pod} meta mark set meta mark | {HAIRPIN}\n\
             \t\tmeta l4proto {protocol} dnat to {target}\n\
             \t}}\n"
        ));
        match host {
            Some(host) => own.push(format!("{host} . {protocol} . {port} : goto port-{number}")),
            None => any.push(format!("{protocol} . {port} : goto port-{number}")),
        }
    }
    let elements = |of: &[String]| match of {
        [] => String::new(),
        some => format!("elements = {{ {} }}", some.join(", ")),
    };
    let not_services = service_range.map(|range| format!("{ip} daddr != {range} ")).unwrap_or_default();
    let loopback = if family == Family::Ipv4 { LOOPBACK_IPV4 } else { LOOPBACK_IPV6 };
    format!(
        "table {ip} {TABLE}\n\
         delete table {ip} {TABLE}\n\
         table {ip} {TABLE} {{\n\
         {chains}\
         \tmap one-address {{ type {address_type} . inet_proto . inet_service : verdict; {own} }}\n\
         \tmap any-address {{ type inet_proto . inet_service : verdict; {any} }}\n\
         \tchain ports {{\n\
         \t\t{not_services}fib daddr type local {ip} daddr . meta l4proto . th dport vmap @one-address\n\
         \t\t{not_services}fib daddr type local meta l4proto . th dport vmap @any-address\n\
         \t}}\n\
         \tchain prerouting {{ type nat hook prerouting priority -99; jump ports; }}\n\
         \tchain postrouting {{\n\
         \t\ttype nat hook postrouting priority srcnat;\n\
         \t\tmeta mark & {HAIRPIN} == {HAIRPIN} masquerade\n\
         \t}}\n\
         {loopback}\
         }}\n",
        own = elements(&own),
        any = elements(&any),
    )
}

/// Serves the node's own processes, also at 127.0.0.1, and keeps pods from reaching loopback by `route_localnet`.
const LOOPBACK_IPV4: &str = "\
\tchain output { type nat hook output priority -99; jump ports; }
\tchain from-loopback {
\t\ttype nat hook postrouting priority srcnat;
\t\tip saddr 127.0.0.0/8 ip daddr != 127.0.0.0/8 masquerade
\t}
\tchain input {
\t\ttype filter hook input priority filter;
\t\tiifname != \"lo\" ip daddr 127.0.0.0/8 ct state new drop
\t}
";
/// IPv6 has no `route_localnet`. Untranslated, a client of ::1 is refused at once and can try 127.0.0.1.
const LOOPBACK_IPV6: &str = "\tchain output { type nat hook output priority -99; ip6 daddr != ::1 jump ports; }\n";

/// The same mark bit as the CNI `portmap` plugin uses.
const HAIRPIN: &str = "0x2000";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_pod_wins_host_port() {
        let mapping = |host_ip: &str, host_port| PortMapping {
            host_port,
            container_port: 80,
            protocol: Protocol::Tcp,
            host_ip: host_ip.to_owned(),
        };
        let pod = |address: &str, mappings| Pod {
            since: SystemTime::UNIX_EPOCH,
            address: address.parse().unwrap(),
            mappings,
        };
        let pods = [
            pod("10.244.0.2", vec![mapping("", 8080), mapping("127.0.0.1", 9090)]),
            pod("10.244.0.3", vec![mapping("0.0.0.0", 8080), mapping("fd00::1", 7070)]),
            pod("fd00:1::3", vec![mapping("0.0.0.0", 8080), mapping("fd00::1", 7070)]),
        ];
        let text = rules(Family::Ipv6, &pods, None);
        assert!(
            text.contains("{ fd00::1 . tcp . 7070 : goto port-0 }") && text.contains("to [fd00:1::3]:80"),
            "{text}"
        );
        assert!(!text.contains("8080"), "{text}");
        let text = rules(Family::Ipv4, &pods, "10.96.0.0/12".parse().ok());
        assert!(
            text.contains(
                "any-address { type inet_proto . inet_service : verdict; elements = { tcp . 8080 : goto port-0 } }"
            ),
            "{text}"
        );
        assert!(text.contains("elements = { 127.0.0.1 . tcp . 9090 : goto port-1 }"), "{text}");
        assert!(text.contains("dnat to 10.244.0.3:80\n") && text.contains("dnat to 10.244.0.2:80\n"), "{text}");
        assert!(!text.contains("7070"), "{text}");
        for lookup in [
            "fib daddr type local ip daddr . meta l4proto . th dport vmap @one-address",
            "fib daddr type local meta l4proto . th dport vmap @any-address",
        ] {
            let lookup = format!("\t\tip daddr != 10.96.0.0/12 {lookup}\n");
            assert!(text.contains(&lookup), "the cluster's DNS server keeps its port: {text}");
        }
    }

    #[test]
    fn flows_to_a_host_port_are_stale_unless_the_pod_answers() {
        let own = ["192.0.2.1".parse().unwrap(), "127.0.0.1".parse().unwrap()];
        let mapping = |host_ip: &str| PortMapping {
            host_port: 53,
            container_port: 5353,
            protocol: Protocol::Udp,
            host_ip: host_ip.to_owned(),
        };
        for (host_ip, protocol, destination, reply_source, expected, name) in [
            ("", 17, "192.0.2.1:53", "10.244.0.2:5353", true, "an earlier pod"),
            ("", 17, "192.0.2.1:53", "192.0.2.1:53", true, "no pod"),
            ("", 17, "192.0.2.1:53", "10.244.0.9:5353", false, "the pod itself"),
            ("", 132, "192.0.2.1:53", "192.0.2.1:53", false, "another protocol"),
            ("", 17, "192.0.2.1:54", "192.0.2.1:54", false, "another port"),
            ("", 17, "198.51.100.1:53", "198.51.100.1:53", false, "somebody else's server"),
            ("127.0.0.1", 17, "192.0.2.1:53", "192.0.2.1:53", false, "another address of the node"),
            ("127.0.0.1", 17, "127.0.0.1:53", "127.0.0.1:53", true, "the port's own address"),
        ] {
            let destination = destination.parse().unwrap();
            let reply_source = reply_source.parse().unwrap();
            let flow = Flow { protocol, destination, reply_source, key: Vec::new() };
            assert_eq!(is_stale(&flow, [10, 244, 0, 9].into(), &mapping(host_ip), &own), expected, "{name}");
        }
    }
}
