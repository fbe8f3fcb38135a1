//! Limits for each client of an Ingress, like nginx's `limit_req … nodelay` and `limit_conn`.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ingress_annotations::Limits;
use parking_lot::Mutex;

use super::lru::LruMap;

/// The maximum number of (Ingress, client) pairs whose usage is remembered.
const CLIENTS: usize = 65_536;

#[derive(Default)]
pub struct Limiter {
    /// The usage by Ingress and client address.
    clients: Mutex<LruMap<(Arc<str>, IpAddr), Usage, CLIENTS>>,
}

/// Counts as a request in flight until it is dropped.
#[derive(Clone, Default)]
pub struct Permit {
    /// Only the reference count is used.
    references: Arc<()>,
}

#[derive(Default)]
struct Usage {
    /// The times at which the leaky buckets of the two rate limits will be empty.
    per_second_drained_at: Option<Instant>,
    per_minute_drained_at: Option<Instant>,
    in_flight: Permit,
}

impl Limiter {
    /// Counts a request of `client` to the Ingress `source`. Returns `None` if the request exceeds a limit.
    pub fn admit(&self, source: &Arc<str>, client: IpAddr, limits: &Limits, now: Instant) -> Option<Permit> {
        if limits.exempt.iter().any(|network| network.contains(&client)) {
            return Some(Permit::default());
        }
        let mut clients = self.clients.lock();
        let usage = clients.entry((Arc::clone(source), client));
        // A limit of zero means no limit. `usage` holds one reference and each request in flight holds another, so the
        // reference count is the number of requests including this new request.
        if limits.connections > 0 && Arc::strong_count(&usage.in_flight.references) > limits.connections as usize {
            return None;
        }
        // The buckets are updated only if the request passes both limits.
        let mut per_second = usage.per_second_drained_at;
        let mut per_minute = usage.per_minute_drained_at;
        for (bucket, rate, period) in [
            (&mut per_second, limits.per_second, Duration::from_secs(1)),
            (&mut per_minute, limits.per_minute, Duration::from_secs(60)),
        ] {
            // A rate of zero means no limit.
            let Some(interval) = period.checked_div(rate) else { continue };
            // Each request adds `interval` to the time that the bucket needs to drain. A full bucket holds the requests
            // of `burst_multiplier` periods.
            let backlog = bucket.map_or(Duration::ZERO, |time| time.saturating_duration_since(now));
            if backlog > period * limits.burst_multiplier {
                return None;
            }
            *bucket = Some(now + backlog + interval);
        }
        usage.per_second_drained_at = per_second;
        usage.per_minute_drained_at = per_minute;
        Some(usage.in_flight.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::super::State;
    use super::*;

    #[test]
    fn threads_share_one_bucket_that_drains_at_the_rate() {
        let limits = Limits { per_second: 10, per_minute: 0, burst_multiplier: 5, connections: 0, exempt: Vec::new() };
        let state = State::default();
        let start = Instant::now();
        // Sends 100 requests from a client to an Ingress at a time in seconds, and counts the admitted ones.
        let admitted = |source: &str, client: u8, seconds| {
            let now = start + Duration::from_secs(seconds);
            let admit = |_| state.limiter.admit(&source.into(), [192, 0, 2, client].into(), &limits, now);
            (0..100).filter_map(admit).count()
        };
        // Four threads send at the same time, as the same client to the same Ingress.
        let together: usize = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(|| admitted("a", 1, 0))).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).sum()
        });
        // An empty bucket admits one request plus a burst of 5 * 10.
        assert_eq!(together, 51);
        // After 2 seconds, the bucket has room for 2 * 10 more.
        assert_eq!(admitted("a", 1, 2), 20);
        // Another client, and another Ingress, have buckets of their own.
        assert_eq!([admitted("a", 2, 2), admitted("b", 1, 2)], [51, 51]);
    }
}
