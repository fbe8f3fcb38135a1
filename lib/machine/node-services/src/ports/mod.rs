//! The ports without which a machine cannot be managed or cannot stay in its cluster.
//!
//! No Service or hostPort may take them over. kube-proxy and the CNI plugin enforce that on the nodes, and the
//! admission plugin MachinePorts tells the user why an object is rejected.

#[cfg(test)]
mod reference;

use std::fmt;

/// A port that is reserved on every machine, whatever its role.
#[derive(Debug, PartialEq, Eq)]
pub struct MachinePort {
    /// Either `tcp` or `udp`.
    pub protocol: &'static str,
    pub number: u16,
    purpose: &'static str,
}

const fn tcp(number: u16, purpose: &'static str) -> MachinePort {
    MachinePort { protocol: "tcp", number, purpose }
}

const fn udp(number: u16, purpose: &'static str) -> MachinePort {
    MachinePort { protocol: "udp", number, purpose }
}

/// All reserved ports. Health check ports are included, because a failed check rolls an upgrade back.
pub const MACHINE_PORTS: &[MachinePort] = &[
    tcp(2379, "the store"),
    tcp(2380, "the store"),
    tcp(6443, "the API server"),
    tcp(7445, "the proxy to the API servers"),
    tcp(10248, "the kubelet"),
    tcp(10249, "kube-proxy"),
    tcp(10250, "the kubelet"),
    tcp(10256, "kube-proxy"),
    tcp(10257, "the controller manager"),
    tcp(10259, "the scheduler"),
    tcp(10261, "telemetry"),
    tcp(10264, "the local registry"),
    tcp(10443, "the dashboard"),
    tcp(50000, "the machine API"),
    udp(68, "DHCP"),
    udp(546, "DHCPv6"),
    udp(4789, "VXLAN"),
    udp(7446, "the discovery of the control plane"),
    udp(51873, "WireGuard"),
];

impl MachinePort {
    /// Looks a port up. The protocol may be spelt as in Kubernetes or as in nftables.
    pub fn find(protocol: &str, number: u16) -> Option<&'static MachinePort> {
        MACHINE_PORTS.iter().find(|port| port.number == number && port.protocol.eq_ignore_ascii_case(protocol))
    }
}

/// Formats the explanation that a user gets for trying to use the port.
impl fmt::Display for MachinePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "machines reserve port {}/{} for {}", self.number, self.protocol, self.purpose)
    }
}
