//! Keeps Events from filling the store, which would stop every write, the Leases of nodes among them. Not in upstream,
//! whose large clusters need a second etcd for Events.

use super::etcd::StoreError;
use api_resources::errors::ApiError;
use node_services::budget::STORE_PERCENT_FOR_EVENTS;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which the store's size is taken as known.
const INTERVAL: Duration = Duration::from_secs(1);
/// A server takes the remaining space divided by this in one interval, since the others write Events too.
const SHARE: i64 = 4;

/// No Event waits for another. A lock that is held across the look at the store would pass them on one at a time, each
/// through the runtime's whole queue, while they keep the seats that the statuses of pods need.
#[derive(Default)]
pub struct EventSpace(Mutex<Allowance>);

#[derive(Default)]
struct Allowance {
    looked_at: Option<Instant>,
    /// What Events may take until the next look at the store.
    bytes: i64,
}

impl Allowance {
    fn is_stale(&self) -> bool {
        self.looked_at.is_none_or(|at| at.elapsed() >= INTERVAL)
    }

    fn after(&self, bytes: usize) -> Option<i64> {
        self.bytes.checked_sub_unsigned(bytes as u64).filter(|rest| *rest >= 0)
    }
}

impl EventSpace {
    /// Accounts for an Event of this size. The store's `size_and_quota` is awaited about once in each interval.
    ///
    /// # Errors
    /// 403, which clients do not retry, if there is no space for it.
    pub async fn take(
        &self,
        size_and_quota: impl Future<Output = Result<(i64, i64), StoreError>>,
        name: &str,
        bytes: usize,
    ) -> Result<(), ApiError> {
        let (is_stale, seen) = {
            let mut allowance = self.0.lock();
            let is_stale = allowance.is_stale();
            // While this one looks, the others live on what is left. If that is nothing, each must look.
            if is_stale && allowance.after(bytes).is_some() {
                allowance.looked_at = Some(Instant::now());
            }
            (is_stale, allowance.looked_at)
        };
        let found = if is_stale { Some(size_and_quota.await) } else { None };
        let mut allowance = self.0.lock();
        if let Some(found) = found {
            // A store that does not answer will not take the Event either, and says why.
            let bytes = found.map_or(i64::MAX, |(size, quota)| space(size, quota));
            // Of looks that overlap, only one renews the allowance.
            let bytes = if allowance.looked_at == seen { bytes } else { bytes.min(allowance.bytes) };
            *allowance = Allowance { looked_at: Some(Instant::now()), bytes };
        }
        let rest = allowance.after(bytes).inspect(|rest| allowance.bytes = *rest);
        rest.map(drop).ok_or_else(|| {
            let reason = format!("Events may fill the store only to {STORE_PERCENT_FOR_EVENTS} % of its quota");
            ApiError::forbidden("", "events", name, &reason)
        })
    }
}

/// Returns the bytes for one interval. etcd before 3.6 reports no quota.
fn space(size: i64, quota: i64) -> i64 {
    if quota > 0 { (quota / 100 * STORE_PERCENT_FOR_EVENTS - size).max(0) / SHARE } else { i64::MAX }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn events_pass_one_that_waits_for_the_store_but_not_the_limit() {
        let events = EventSpace::default();
        let take = |size, bytes| events.take(ready(Ok((size, 4000))), "e", bytes).now_or_never().unwrap().is_ok();
        assert!(take(0, 300));
        tokio::time::advance(INTERVAL).await;
        let mut looking = Box::pin(events.take(pending(), "e", 1));
        assert!(looking.as_mut().now_or_never().is_none());
        assert_eq!([take(0, 300), take(0, 300)], [true, false], "a quarter of 70 % is 700");
        for (size, fits) in [(2800, false), (0, true)] {
            tokio::time::advance(INTERVAL).await;
            assert_eq!(take(size, 1), fits, "{size}");
        }
    }
}
