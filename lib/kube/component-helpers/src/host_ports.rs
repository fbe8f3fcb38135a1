//! Conflicts between the host ports of pods; upstream's `framework.HostPortInfo`.

const ANY_ADDRESS: &str = "0.0.0.0";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPort {
    port: i64,
    protocol: String,
    host_ip: String,
}

impl HostPort {
    /// Takes the fields of a ContainerPort, which are empty or zero if unset. Returns `None` without a host port.
    pub fn new(host_ip: &str, protocol: &str, port: i64) -> Option<Self> {
        if port <= 0 {
            return None;
        }
        let protocol = if protocol.is_empty() { "TCP" } else { protocol };
        let host_ip = if host_ip.is_empty() { ANY_ADDRESS } else { host_ip };
        Some(Self { port, protocol: protocol.to_owned(), host_ip: host_ip.to_owned() })
    }

    /// Returns true if two pods with these ports cannot run on one node.
    #[inline]
    pub fn conflicts(&self, other: &Self) -> bool {
        self.port == other.port
            && self.protocol == other.protocol
            && (self.host_ip == other.host_ip || self.host_ip == ANY_ADDRESS || other.host_ip == ANY_ADDRESS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_conflict_on_the_same_address_and_protocol() {
        let port = |host_ip: &str, protocol: &str| HostPort::new(host_ip, protocol, 80).unwrap();
        assert!(port("", "").conflicts(&port("10.0.0.1", "TCP")));
        assert!(!port("10.0.0.2", "TCP").conflicts(&port("10.0.0.1", "TCP")));
        assert!(!port("0.0.0.0", "UDP").conflicts(&port("0.0.0.0", "TCP")));
    }
}
