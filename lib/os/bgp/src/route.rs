//! The routes that the BGP speaker announces. A [`Table`] is immutable and cheap to clone, so all sessions share the
//! same table. Each session only keeps a reference to the version that it has last sent.

use std::collections::BTreeSet;
use std::sync::Arc;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// A tag on a route, by which routers apply policies: a standard community (RFC 1997) or a large one (RFC 8092).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Community {
    Standard(u16, u16),
    Large(u32, u32, u32),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub prefix: IpNet,
    /// A route may have at most 256 communities, so that they fit into an UPDATE message. A route with more is not
    /// announced.
    pub communities: Arc<[Community]>,
}

const COMMUNITIES_MAX: usize = 256;

/// An IP family. The discriminants are the address family identifiers (AFIs) that BGP messages use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    IPv4 = 1,
    IPv6 = 2,
}

impl Family {
    pub const ALL: [Family; 2] = [Family::IPv4, Family::IPv6];
}

#[derive(Clone, Default, PartialEq, Eq)]
pub struct Table {
    /// The prefixes, sorted. Each prefix is paired with the index of its list in `communities`.
    v4: Arc<[(Ipv4Net, u32)]>,
    v6: Arc<[(Ipv6Net, u32)]>,
    /// The distinct lists of communities, sorted.
    communities: Arc<[Arc<[Community]>]>,
    /// False while the caller is still collecting its routes after a start. Once it is true, peers are sent the
    /// End-of-RIB marker, which tells them that they have all routes.
    pub is_complete: bool,
}

impl Table {
    pub fn new(mut routes: Vec<Route>, is_complete: bool) -> Self {
        for route in routes.extract_if(.., |route| route.communities.len() > COMMUNITIES_MAX) {
            tracing::warn!("{} is not announced: it has more than {COMMUNITIES_MAX} communities", route.prefix);
        }
        for route in &mut routes {
            route.prefix = route.prefix.trunc();
        }
        // Keep one route for each prefix. Sorting by communities too makes the choice independent of the input order.
        routes.sort_unstable_by(|a, b| (a.prefix, &a.communities).cmp(&(b.prefix, &b.communities)));
        routes.dedup_by_key(|route| route.prefix);
        let distinct: BTreeSet<_> = routes.iter().map(|route| &route.communities).collect();
        let communities: Arc<[_]> = distinct.into_iter().cloned().collect();
        let (mut v4, mut v6) = (Vec::new(), Vec::new());
        for route in routes {
            let index = communities.partition_point(|other| *other < route.communities) as u32;
            match route.prefix {
                IpNet::V4(prefix) => v4.push((prefix, index)),
                IpNet::V6(prefix) => v6.push((prefix, index)),
            }
        }
        Table { v4: v4.into(), v6: v6.into(), communities, is_complete }
    }

    /// Returns the prefixes of a family in order, with their communities.
    pub fn of(&self, family: Family) -> impl ExactSizeIterator<Item = (IpNet, &[Community])> {
        let count = if family == Family::IPv4 { self.v4.len() } else { self.v6.len() };
        (0..count).map(move |position| match family {
            Family::IPv4 => {
                let (prefix, index) = self.v4[position];
                (IpNet::V4(prefix), &*self.communities[index as usize])
            }
            Family::IPv6 => {
                let (prefix, index) = self.v6[position];
                (IpNet::V6(prefix), &*self.communities[index as usize])
            }
        })
    }

    /// Returns the communities of the route to exactly this prefix, if there is one.
    pub fn get(&self, prefix: IpNet) -> Option<&[Community]> {
        let index = match prefix {
            IpNet::V4(prefix) => find(&self.v4, prefix)?,
            IpNet::V6(prefix) => find(&self.v6, prefix)?,
        };
        Some(&self.communities[index as usize])
    }
}

/// Looks up a prefix, and returns the index of its list of communities.
fn find<P: Ord>(sorted: &[(P, u32)], prefix: P) -> Option<u32> {
    let position = sorted.binary_search_by(|(other, _)| other.cmp(&prefix)).ok()?;
    let (_, index) = &sorted[position];
    Some(*index)
}
