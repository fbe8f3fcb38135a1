//! Recognizes an outage of the control plane by a gap in the writes of all Leases. One that ends just before a node's
//! grace does fails no request of ours, but leaves the node waiting for its next attempt. Pure.

use std::time::{Duration, Instant};

pub struct Pulse {
    /// A longer gap is an outage: two periods of a Lease, by default.
    limit: Duration,
    last: Instant,
    was_steady: bool,
}

impl Pulse {
    pub fn new(grace: Duration, now: Instant) -> Pulse {
        Pulse { limit: grace * 2 / 5, last: now, was_steady: false }
    }

    /// Writes that are always far apart tell nothing, or a dead node would never be given up.
    pub fn has_stopped(&self, now: Instant) -> bool {
        self.was_steady && now - self.last > self.limit
    }

    /// Notes a write, and tells whether it ends an outage.
    pub fn beat(&mut self, now: Instant) -> bool {
        let had_stopped = self.has_stopped(now);
        (self.was_steady, self.last) = (now - self.last <= self.limit, now);
        had_stopped
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gap_in_steady_writes_is_an_outage() {
        let start = Instant::now();
        let mut pulse = Pulse::new(Duration::from_secs(50), start);
        let seconds = [10, 30, 75, 76, 100, 125, 150];
        let outages = seconds.into_iter().filter(|at| pulse.beat(start + Duration::from_secs(*at)));
        assert_eq!(outages.collect::<Vec<_>>(), [75, 100]);
    }
}
