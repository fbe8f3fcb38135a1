//! Addresses that this server must not dial for a node or pod. Kubelets report these addresses, so a compromised node
//! could point them at services on this machine or at a cloud metadata service.

use std::net::IpAddr;

use ipnet::IpNet;

use super::local_addresses;

/// The machine that this server runs on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The name of its Node.
    pub name: String,
    /// The addresses of its interfaces.
    pub addresses: Vec<IpAddr>,
    /// Ranges of cluster IPs, one of which leads back to this server.
    pub service_ranges: Vec<IpNet>,
}

impl Machine {
    /// Reads the hostname, which is empty if that fails, and the [addresses](local_addresses::current).
    pub async fn current(service_ranges: &[IpNet]) -> Self {
        let name = nix::unistd::gethostname().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        Self { name, addresses: local_addresses::current().await, service_ranges: service_ranges.to_vec() }
    }

    /// Returns true if a Node, or a pod on it, may use the address. It must be routable and no cluster IP, and this
    /// machine's addresses are reserved for its own Node.
    pub fn admits(&self, node: &str, address: IpAddr) -> bool {
        let address = address.to_canonical();
        is_reachable(address)
            && !self.service_ranges.iter().any(|range| range.contains(&address))
            && (node == self.name || !self.addresses.contains(&address))
    }
}

/// Returns false for loopback, link-local, broadcast, multicast and unspecified addresses.
fn is_reachable(address: IpAddr) -> bool {
    let special = match address {
        IpAddr::V4(v4) => v4.is_broadcast() || v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    !(special || address.is_loopback() || address.is_multicast() || address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn local_addresses_are_reserved_for_the_local_node() {
        let own = "192.0.2.1".parse().expect("an address");
        let machine = Machine { name: "cp".into(), addresses: vec![own], ..Machine::default() };
        let table = [
            ("n1", "192.0.2.2", true),
            ("n1", "fd00::2", true),
            ("n1", "192.0.2.1", false),
            ("n1", "::ffff:192.0.2.1", false),
            ("cp", "192.0.2.1", true),
            ("cp", "127.0.0.1", false),
            ("n1", "169.254.169.254", false),
            ("n1", "224.0.0.1", false),
            ("n1", "255.255.255.255", false),
            ("n1", "0.0.0.0", false),
            ("n1", "::", false),
            ("n1", "::1", false),
            ("n1", "fe80::1", false),
            ("n1", "::ffff:127.0.0.1", false),
        ];
        for (node, address, want) in table {
            assert_eq!(machine.admits(node, address.parse().expect("an address")), want, "{node} at {address}");
        }
        assert!(Machine::current(&[]).await.addresses.iter().any(IpAddr::is_loopback));
    }
}
