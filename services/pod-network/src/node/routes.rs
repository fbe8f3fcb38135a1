//! Tracks which routes to other nodes need installing, with a separate back-off for each. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use daemon::backoff::Backoff;
use ipnet::IpNet;
use netlink::Route;

/// Bounds of the back-off for a route that the kernel rejects.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The route to another node's pod CIDR.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeRoute {
    /// The other node's name.
    pub node: String,
    pub route: Route,
}

/// The installation state of each desired route, by destination.
#[derive(Debug, Default)]
pub struct Routes(BTreeMap<IpNet, Attempts>);

#[derive(Debug)]
struct Attempts {
    desired: NodeRoute,
    backoff: Backoff,
    /// Time of the next attempt; `None` once installed.
    due: Option<Instant>,
}

impl Routes {
    /// Replaces the desired routes. Unchanged routes keep their state.
    pub fn set_desired(&mut self, routes: &[NodeRoute], now: Instant) {
        self.0.retain(|_, attempts| routes.contains(&attempts.desired));
        for desired in routes {
            self.0.entry(desired.route.destination).or_insert_with(|| Attempts {
                desired: desired.clone(),
                backoff: Backoff::new(FIRST_DELAY, MAX_DELAY),
                due: Some(now),
            });
        }
    }

    /// Schedules all routes for installation, because the kernel may have deleted them.
    pub fn reinstall(&mut self, now: Instant) {
        for attempts in self.0.values_mut() {
            attempts.due.get_or_insert(now);
        }
    }

    /// Returns the routes to install now.
    pub fn due(&self, now: Instant) -> Vec<NodeRoute> {
        let due = self.0.values().filter(|attempts| attempts.due.is_some_and(|due| due <= now));
        due.map(|attempts| attempts.desired.clone()).collect()
    }

    /// Records the result of an installation attempt.
    pub fn record_attempt(&mut self, route: &NodeRoute, installed: bool, now: Instant) {
        if let Some(attempts) = self.0.get_mut(&route.route.destination) {
            attempts.due = if installed { None } else { Some(now + attempts.backoff.next_delay()) };
        }
    }

    /// Returns the time of the earliest pending attempt.
    pub fn next_due(&self) -> Option<Instant> {
        self.0.values().filter_map(|attempts| attempts.due).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(subnet: u8, gateway: u8) -> NodeRoute {
        let gateway = Some([192, 0, 2, gateway].into());
        let destination = format!("10.244.{subnet}.0/24").parse().unwrap();
        NodeRoute { node: format!("node-{subnet}"), route: Route::new(destination, gateway, None) }
    }

    #[test]
    fn failed_route_is_retried_without_blocking_others() {
        let (good, bad, start) = (route(1, 1), route(2, 2), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut routes = Routes::default();
        routes.set_desired(&[good.clone(), bad.clone()], start);
        assert_eq!(routes.due(start), [good.clone(), bad.clone()]);
        routes.record_attempt(&good, true, start);
        routes.record_attempt(&bad, false, start);
        assert!(routes.due(start).is_empty());
        assert!(routes.next_due().is_some_and(|due| due > start && due <= after(2)));
        assert_eq!(routes.due(after(2)), std::slice::from_ref(&bad));
        // An unchanged route stays in back-off; a changed one is tried immediately.
        routes.set_desired(&[good.clone(), bad], start);
        assert!(routes.due(start).is_empty());
        routes.set_desired(&[good.clone(), route(2, 3)], start);
        assert_eq!(routes.due(start), [route(2, 3)]);
        routes.set_desired(std::slice::from_ref(&good), start);
        assert_eq!(routes.next_due(), None);
        routes.reinstall(start);
        assert_eq!(routes.due(start), [good], "the node had no address for a while");
    }
}
