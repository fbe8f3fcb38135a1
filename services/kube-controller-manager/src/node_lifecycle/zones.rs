//! Rate-limits evictions per zone. The more nodes of a zone are unhealthy, the more likely the cause is a network
//! partition. Pure.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use apimachinery::meta;
use serde_json::Value;

/// Interval between nodes at upstream's default `--node-eviction-rate`.
const EVICTION_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at upstream's default `--secondary-node-eviction-rate`, for large zones in partial disruption.
const SECONDARY_EVICTION_INTERVAL: Duration = Duration::from_secs(100);
/// Number of nodes above which a zone counts as large.
const LARGE_ZONE_THRESHOLD: usize = 50;

/// The rate limiter's decision about evicting an unhealthy node's pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    Now,
    /// Ask again after this delay.
    Later(Duration),
    /// All zones are fully disrupted, so evictions are suspended.
    Never,
}

#[derive(Clone, Copy, Debug, Default)]
struct Zone {
    ready: usize,
    not_ready: usize,
}

impl Zone {
    fn is_fully_disrupted(self) -> bool {
        self.ready == 0 && self.not_ready > 0
    }

    fn of(&mut self, ready: bool) -> &mut usize {
        if ready { &mut self.ready } else { &mut self.not_ready }
    }

    /// Returns the interval between evictions, or `None` for a small zone in partial disruption, which evicts nothing.
    fn interval(self) -> Option<Duration> {
        match (
            self.is_partially_disrupted() && !self.is_fully_disrupted(),
            self.ready + self.not_ready > LARGE_ZONE_THRESHOLD,
        ) {
            (false, _) => Some(EVICTION_INTERVAL),
            (true, true) => Some(SECONDARY_EVICTION_INTERVAL),
            (true, false) => None,
        }
    }

    /// Tells whether more than two nodes and at least 55% are not ready.
    fn is_partially_disrupted(self) -> bool {
        self.not_ready > 2 && self.not_ready * 100 >= 55 * (self.ready + self.not_ready)
    }
}

/// A region and a zone in it.
type Name = (String, String);

/// Reads the region and zone labels. Missing labels are empty.
fn zone_of(node: &Value) -> Name {
    let label = |name: &str| meta::label(node, name).unwrap_or_default().to_owned();
    (label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
}

/// The health and the next permitted eviction time of each zone.
#[derive(Debug, Default)]
pub struct Zones {
    /// The zone and readiness of each node.
    nodes: HashMap<String, (Name, bool)>,
    zones: BTreeMap<Name, Zone>,
    next: HashMap<Name, Instant>,
}

/// A flag for the full disruption of all zones, and one zone's eviction interval.
type EvictionPolicy = (bool, Option<Duration>);

impl Zones {
    /// Records a node's state, or its deletion. Returns all unready nodes if the eviction policy has changed, which is
    /// rare. Resyncing them on every update would take quadratic time.
    pub fn observe(&mut self, name: &str, node: Option<&Value>) -> Vec<String> {
        let new = node.map(|node| (zone_of(node), meta::is_condition_true(node, "Ready")));
        let old = match &new {
            Some(new) => self.nodes.insert(name.to_owned(), new.clone()),
            None => self.nodes.remove(name),
        };
        if old == new {
            return Vec::new();
        }
        let changed: Vec<Name> = [&old, &new].into_iter().flatten().map(|(zone, _)| zone.clone()).collect();
        let eviction_policy =
            |zones: &Self| -> Vec<EvictionPolicy> { changed.iter().map(|zone| zones.eviction_policy(zone)).collect() };
        let before = eviction_policy(self);
        if let Some((zone, ready)) = old
            && let Some(counted) = self.zones.get_mut(&zone)
        {
            *counted.of(ready) -= 1;
            if counted.ready + counted.not_ready == 0 {
                self.zones.remove(&zone);
            }
        }
        if let Some((zone, ready)) = new {
            *self.zones.entry(zone).or_default().of(ready) += 1;
        }
        if before == eviction_policy(self) {
            return Vec::new();
        }
        self.nodes.iter().filter(|(_, (_, ready))| !ready).map(|(name, _)| name.clone()).collect()
    }

    fn eviction_policy(&self, zone: &Name) -> EvictionPolicy {
        let zone = self.zones.get(zone).copied().unwrap_or_default();
        (self.zones.values().all(|zone| zone.is_fully_disrupted()), zone.interval())
    }

    /// Applies the rate limit to an unready node. `tainted` is true if it already has the NoExecute taint.
    pub fn try_evict(&mut self, node: &Value, tainted: bool, now: Instant) -> Eviction {
        let name = zone_of(node);
        let interval = match self.eviction_policy(&name) {
            (true, _) => return Eviction::Never,
            _ if tainted => return Eviction::Now,
            (_, None) => return Eviction::Later(SECONDARY_EVICTION_INTERVAL),
            (_, Some(interval)) => interval,
        };
        match self.next.get(&name).filter(|next| **next > now) {
            Some(next) => Eviction::Later(*next - now),
            None => {
                self.next.insert(name, now + interval);
                Eviction::Now
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node(zone: &str, status: &str) -> Value {
        json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}},
               "status": {"conditions": [{"type": "Ready", "status": status}]}})
    }

    fn zones(of: &[(&str, usize, usize)]) -> Zones {
        let mut zones = Zones::default();
        for (zone, ready, not_ready) in of {
            for n in 0..ready + not_ready {
                zones.observe(&format!("{zone}{n}"), Some(&node(zone, if n < *ready { "True" } else { "Unknown" })));
            }
        }
        zones
    }

    #[test]
    fn eviction_is_rate_limited_and_stops_on_full_disruption() {
        let start = Instant::now();
        let not_ready = node("a", "Unknown");
        let cases = [
            ("one of two", zones(&[("a", 1, 1)]), Eviction::Now),
            ("the only one", zones(&[("a", 0, 1)]), Eviction::Never),
            ("all", zones(&[("a", 0, 5)]), Eviction::Never),
            ("most of a small zone", zones(&[("a", 2, 3)]), Eviction::Later(SECONDARY_EVICTION_INTERVAL)),
            ("most of a large zone", zones(&[("a", 20, 40)]), Eviction::Now),
            ("a whole zone", zones(&[("a", 0, 5), ("b", 1, 0)]), Eviction::Now),
        ];
        for (case, mut zones, expected) in cases {
            assert_eq!(zones.try_evict(&not_ready, false, start), expected, "{case}");
        }
        let mut zones = zones(&[("a", 10, 2)]);
        assert_eq!(zones.try_evict(&not_ready, false, start), Eviction::Now);
        assert_eq!(zones.try_evict(&not_ready, false, start), Eviction::Later(EVICTION_INTERVAL));
        assert_eq!(zones.try_evict(&not_ready, true, start), Eviction::Now, "has begun");
        assert_eq!(zones.try_evict(&not_ready, false, start + EVICTION_INTERVAL), Eviction::Now);
    }

    #[test]
    fn unready_nodes_are_resynced_when_zone_health_changes() {
        let mut zones = zones(&[("a", 8, 2)]);
        let mut observe = |n: usize, status: Option<&str>| {
            zones.observe(&format!("a{n}"), status.map(|status| node("a", status)).as_ref()).len()
        };
        assert_eq!(
            [observe(0, Some("True")), observe(0, Some("Unknown")), observe(1, Some("Unknown")), observe(1, None)],
            [0, 0, 0, 0]
        );
        assert_eq!([observe(2, Some("Unknown")), observe(3, Some("Unknown"))], [0, 5], "more than half");
        assert_eq!([observe(4, Some("Unknown")), observe(5, Some("Unknown")), observe(6, Some("Unknown"))], [0, 0, 0]);
        assert_eq!([observe(7, Some("Unknown")), observe(7, Some("True"))], [9, 8], "all, and one is back");
    }
}
