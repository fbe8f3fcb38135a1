//! Address pools, and their syntax in the flag `--load-balancer-pool`.
//!
//! A pool is written as `name=192.0.2.0/28,192.0.2.64-192.0.2.70,2001:db8::7`. A pool that is announced by BGP ends in
//! `;bgp=`, followed by its communities if it has any.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::IpNet;
use load_balancer_class::{Family, describe_bgp};

use super::address_set::{AddressSet, successor};

/// A named list of address ranges, in allocation order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool {
    /// The name by which a Service's annotation selects the pool.
    pub name: String,
    /// Both ends of a range have the same family.
    ranges: Vec<RangeInclusive<IpAddr>>,
    /// An address that is never allocated, even if a range contains it.
    pub excluded: Option<IpAddr>,
    /// The communities with which the pool is announced by BGP, or `None` if it is announced at layer 2.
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
        self.excluded != Some(ip) && self.ranges.iter().any(|range| range.contains(&ip))
    }

    /// Returns the first address of a family that is not in `used`.
    pub fn first_free(&self, family: Family, used: &AddressSet) -> Option<IpAddr> {
        for range in self.ranges.iter().filter(|range| Family::of(*range.start()) == family) {
            let mut candidate = used.first_absent_from(*range.start());
            while let Some(ip) = candidate
                && range.contains(&ip)
            {
                if self.excluded != Some(ip) && !is_subnet_router_anycast(ip) {
                    return Some(ip);
                }
                candidate = successor(ip).and_then(|next| used.first_absent_from(next));
            }
        }
        None
    }
}

/// Returns true for the first address of an IPv6 /64, at which every router answers (RFC 4291, section 2.6.1).
fn is_subnet_router_anycast(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.to_bits().trailing_zeros() >= 64)
}

/// Builds the message of the BGP condition for a Service with these addresses.
///
/// If pools overlap, the first pool that contains an address decides how it is announced, so that all Services that
/// share the address agree.
pub fn bgp_message(ips: &[IpAddr], pools: &[Pool]) -> String {
    let mut by_bgp = Vec::new();
    for &ip in ips {
        if let Some(pool) = pools.iter().find(|pool| pool.contains(ip))
            && let Some(communities) = &pool.bgp
        {
            by_bgp.push((ip, communities.as_slice()));
        }
    }
    describe_bgp(by_bgp)
}

impl FromStr for Pool {
    type Err = PoolError;

    fn from_str(text: &str) -> Result<Self, PoolError> {
        let (text, bgp) = match text.split_once(";bgp=") {
            Some((text, communities)) => (text, Some(communities.split_terminator(',').map(str::to_owned).collect())),
            None => (text, None),
        };
        let (name, ranges) = text.split_once('=').ok_or(PoolError::Syntax)?;
        if name.is_empty() || ranges.is_empty() {
            return Err(PoolError::Syntax);
        }
        let ranges = ranges.split(',').map(|text| parse_range(text).ok_or_else(|| PoolError::Range(text.to_owned())));
        Ok(Pool { name: name.to_owned(), ranges: ranges.collect::<Result<_, _>>()?, excluded: None, bgp })
    }
}

fn parse_range(text: &str) -> Option<RangeInclusive<IpAddr>> {
    if let Ok(net) = text.parse::<IpNet>() {
        return Some(net.network()..=net.broadcast());
    }
    // A single address is a range that starts and ends with that address.
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: IpAddr = first.parse().ok()?;
    let last: IpAddr = last.parse().ok()?;
    if first.is_ipv4() != last.is_ipv4() || first > last {
        return None;
    }
    Some(first..=last)
}
