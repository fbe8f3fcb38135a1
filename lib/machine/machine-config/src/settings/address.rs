//! The address of a server: a name or an IP address, and a port.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use crate::values;

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct HostPort {
    /// Name or address, without brackets.
    pub host: String,
    pub port: u16,
}

impl HostPort {
    /// Parses `host:port` or `[IPv6]:port`. With a default port, a host alone is valid too.
    pub(crate) fn parse(text: &str, default_port: Option<u16>) -> Option<Self> {
        let (host, port) = match text.rsplit_once(':').filter(|_| text.parse::<IpAddr>().is_err()) {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
            None => return Some(Self { host: values::name_or_address(text).ok()?, port: default_port? }),
        };
        let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(v6) => v6.parse::<Ipv6Addr>().ok()?.to_string(),
            None => values::dns_name(host).ok()?,
        };
        Some(Self { host, port })
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}
