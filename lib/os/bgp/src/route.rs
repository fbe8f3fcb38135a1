//! The routes to announce. All sessions share one table, and each remembers only which version it has sent.

use std::collections::BTreeSet;
use std::sync::Arc;

use ipnet::IpNet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Community {
    Standard(u16, u16),
    Large(u32, u32, u32),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    pub prefix: IpNet,
    /// At most 256, to leave room in a message. A route with more is not announced.
    pub communities: Arc<[Community]>,
}

const COMMUNITIES_MAX: usize = 256;

/// The values are the address family identifiers.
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
    /// Sorted by prefix, which puts IPv4 first. Each has an index into `communities`.
    routes: Arc<[(IpNet, u32)]>,
    /// The distinct lists, sorted.
    communities: Arc<[Arc<[Community]>]>,
    pub is_complete: bool,
}

impl Table {
    pub fn new(mut routes: Vec<Route>, is_complete: bool) -> Self {
        for route in routes.extract_if(.., |route| route.communities.len() > COMMUNITIES_MAX) {
            tracing::warn!("{} is not announced: it has more than {COMMUNITIES_MAX} communities", route.prefix);
        }
        routes.iter_mut().for_each(|route| route.prefix = route.prefix.trunc());
        routes.sort_unstable_by(|a, b| (a.prefix, &a.communities).cmp(&(b.prefix, &b.communities)));
        routes.dedup_by_key(|route| route.prefix);
        let distinct: BTreeSet<_> = routes.iter().map(|route| &route.communities).collect();
        let communities: Arc<[_]> = distinct.into_iter().cloned().collect();
        let index = |route: &Route| communities.partition_point(|other| *other < route.communities) as u32;
        Table { routes: routes.iter().map(|route| (route.prefix, index(route))).collect(), communities, is_complete }
    }

    /// Returns the prefixes of a family in order, with their communities.
    pub fn of(&self, family: Family) -> impl ExactSizeIterator<Item = (IpNet, &[Community])> {
        let (v4, v6) = self.routes.split_at(self.routes.partition_point(|(prefix, _)| prefix.addr().is_ipv4()));
        let routes = if family == Family::IPv4 { v4 } else { v6 };
        routes.iter().map(|&(prefix, index)| (prefix, &*self.communities[index as usize]))
    }

    /// Returns the communities of the route to exactly this prefix, if there is one.
    pub fn get(&self, prefix: IpNet) -> Option<&[Community]> {
        let (_, index) = self.routes[self.routes.binary_search_by_key(&prefix, |(other, _)| *other).ok()?];
        Some(&self.communities[index as usize])
    }
}
