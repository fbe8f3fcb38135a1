//! The node's IP addresses: one, or one of each family. The first decides which of a pod's addresses comes first.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::str::FromStr;

/// The value of `--node-ip`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIps(Vec<IpAddr>);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeIpError {
    #[error("could not parse {0:?}")]
    Address(String),
    #[error("must contain either a single IP or a dual-stack pair of IPs")]
    Families,
    #[error("dual-stack node IP cannot include '0.0.0.0' or '::'")]
    Unspecified,
}

impl FromStr for NodeIps {
    type Err = NodeIpError;

    fn from_str(text: &str) -> Result<Self, NodeIpError> {
        let parse = |ip: &str| ip.trim().parse().map_err(|_| NodeIpError::Address(ip.to_owned()));
        let ips = text.split(',').map(parse).collect::<Result<Vec<IpAddr>, _>>()?;
        match ips[..] {
            [a, b] if a.is_unspecified() || b.is_unspecified() => Err(NodeIpError::Unspecified),
            [a, b] if a.is_ipv4() != b.is_ipv4() => Ok(NodeIps(ips)),
            [_] => Ok(NodeIps(ips)),
            _ => Err(NodeIpError::Families),
        }
    }
}

/// Returns the addresses of the flag, or else the source address of a default route. `::` prefers that of IPv6.
pub fn resolve(flag: Option<&NodeIps>) -> Vec<IpAddr> {
    // Addresses for documentation, which only a default route covers.
    let mut outside: [IpAddr; 2] =
        [Ipv4Addr::new(192, 0, 2, 1).into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()];
    match flag.map(|flag| flag.0.as_slice()) {
        Some([IpAddr::V6(Ipv6Addr::UNSPECIFIED)]) => outside.reverse(),
        Some([IpAddr::V4(Ipv4Addr::UNSPECIFIED)]) | None => {}
        Some(ips) => return ips.to_vec(),
    }
    outside.into_iter().find_map(source_for).into_iter().collect()
}

/// Asks the routing table. Sends no packets.
fn source_for(destination: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if destination.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((destination, 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|ip| !ip.is_unspecified())
}

/// Keeps a pod's first address of each family, that of the node's primary family first. The API accepts no more, and
/// containerd puts IPv4 first whatever the cluster prefers.
pub fn sort_pod_ips(ips: &[String], is_ipv6_first: bool) -> Vec<String> {
    let first = |is_ipv6: bool| ips.iter().find(|ip| !ip.is_empty() && ip.contains(':') == is_ipv6).cloned();
    [is_ipv6_first, !is_ipv6_first].into_iter().filter_map(first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_takes_one_address_of_each_family() {
        for (text, expected) in [
            ("192.0.2.1", Ok(1)),
            ("fd00::1, 192.0.2.1", Ok(2)),
            ("192.0.2.1,192.0.2.2", Err(NodeIpError::Families)),
            ("192.0.2.1,fd00::1,fd00::2", Err(NodeIpError::Families)),
            ("192.0.2.1,::", Err(NodeIpError::Unspecified)),
            ("n1", Err(NodeIpError::Address("n1".to_owned()))),
        ] {
            assert_eq!(text.parse().map(|flag| resolve(Some(&flag)).len()), expected, "{text}");
        }
    }

    #[test]
    fn pod_addresses_follow_the_primary_family() {
        for (ips, is_ipv6_first, expected) in [
            ("10.0.0.1 fd00::1", false, "10.0.0.1 fd00::1"),
            ("10.0.0.1 fd00::1", true, "fd00::1 10.0.0.1"),
            ("fd00::1 fd00::2 10.0.0.1 10.0.0.2", false, "10.0.0.1 fd00::1"),
            ("10.0.0.1", true, "10.0.0.1"),
            ("", false, ""),
        ] {
            let ips: Vec<String> = ips.split(' ').map(str::to_owned).collect();
            assert_eq!(sort_pod_ips(&ips, is_ipv6_first).join(" "), expected);
        }
    }
}
