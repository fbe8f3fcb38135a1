//! The IP families, as Services and EndpointSlices name them.

use std::fmt;
use std::net::IpAddr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    IPv4,
    IPv6,
}

impl Family {
    pub const ALL: [Family; 2] = [Family::IPv4, Family::IPv6];

    pub fn of(ip: IpAddr) -> Family {
        if ip.is_ipv4() { Family::IPv4 } else { Family::IPv6 }
    }

    /// Parses an entry of `spec.ipFamilies` or an `addressType`. Returns `None` for other types, such as `FQDN`.
    pub fn from_name(name: &str) -> Option<Family> {
        match name {
            "IPv4" => Some(Family::IPv4),
            "IPv6" => Some(Family::IPv6),
            _ => None,
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Family::IPv4 => "IPv4",
            Family::IPv6 => "IPv6",
        })
    }
}
