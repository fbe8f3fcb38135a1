//! Parses pools of the form `name=192.0.2.0/28,192.0.2.64-192.0.2.70,2001:db8::7`. One for BGP ends in `;bgp=` and
//! its communities.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;

/// A named list of address ranges, in allocation order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// The name by which a Service's annotation selects the pool.
    pub name: String,
    ranges: Vec<(IpAddr, IpAddr)>,
    /// An address that is never given out, even if a range has it.
    pub excluded: Option<IpAddr>,
    /// The communities with which it is announced by BGP; `None` if it is announced at layer 2.
    pub bgp: Option<Vec<String>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The name or the addresses are missing.
    #[error("expected NAME=ADDRESSES")]
    Syntax,
    #[error("{0:?} is not a CIDR, a range FIRST-LAST or an IP address")]
    Range(String),
}

impl Pool {
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.excluded != Some(ip)
            && self.ranges.iter().any(|(first, last)| first.is_ipv4() == ip.is_ipv4() && *first <= ip && ip <= *last)
    }

    /// Iterates over the addresses of one family in allocation order.
    pub fn addresses(&self, v4: bool) -> impl Iterator<Item = IpAddr> + '_ {
        self.ranges
            .iter()
            .filter(move |(first, _)| first.is_ipv4() == v4)
            .flat_map(|(first, last)| between(*first, *last))
            .filter(|ip| self.excluded != Some(*ip))
    }
}

fn between(first: IpAddr, last: IpAddr) -> Box<dyn Iterator<Item = IpAddr>> {
    match (first, last) {
        (IpAddr::V4(first), IpAddr::V4(last)) => {
            Box::new((first.to_bits()..=last.to_bits()).map(|bits| Ipv4Addr::from_bits(bits).into()))
        }
        (IpAddr::V6(first), IpAddr::V6(last)) => {
            // Skips the Subnet-Router anycast address of each /64, at which every node answers (RFC 4291, section
            // 2.6.1).
            let unicast = (first.to_bits()..=last.to_bits()).filter(|bits| bits.trailing_zeros() < 64);
            Box::new(unicast.map(|bits| Ipv6Addr::from_bits(bits).into()))
        }
        _ => Box::new(std::iter::empty()),
    }
}

impl FromStr for Pool {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        let (text, bgp) = text.split_once(";bgp=").map_or((text, None), |(text, bgp)| (text, Some(bgp)));
        let (name, ranges) = text.split_once('=').ok_or(PoolError::Syntax)?;
        if name.is_empty() || ranges.is_empty() {
            return Err(PoolError::Syntax);
        }
        let parse = |text: &str| range(text).ok_or_else(|| PoolError::Range(text.to_owned()));
        Ok(Pool {
            name: name.to_owned(),
            excluded: None,
            bgp: bgp.map(|communities| communities.split_terminator(',').map(str::to_owned).collect()),
            ranges: ranges.split(',').map(parse).collect::<Result<_, _>>()?,
        })
    }
}

fn range(text: &str) -> Option<(IpAddr, IpAddr)> {
    if let Ok(net) = text.parse::<IpNet>() {
        return Some((net.network(), net.broadcast()));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: IpAddr = first.parse().ok()?;
    let last: IpAddr = last.parse().ok()?;
    (first.is_ipv4() == last.is_ipv4() && first <= last).then_some((first, last))
}
