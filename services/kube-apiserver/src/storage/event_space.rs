//! Keeps Events from filling the store, which would stop every write, the Leases of nodes among them. Not in upstream,
//! whose large clusters need a second etcd for Events.

use super::etcd::Store;
use api_resources::errors::ApiError;
use node_services::budget::STORE_PERCENT_FOR_EVENTS;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Time for which the store's size is taken as known.
const INTERVAL: Duration = Duration::from_secs(1);
/// A server takes the remaining space divided by this in one interval, since the others write Events too.
const SHARE: i64 = 4;

/// The time of the last look at the store, and the bytes that Events may take until the next.
#[derive(Default)]
pub struct EventSpace(Mutex<Option<(Instant, i64)>>);

impl EventSpace {
    /// Accounts for an Event of this size.
    ///
    /// # Errors
    /// 403, which clients do not retry, if there is no space for it.
    pub async fn take(&self, store: &Store, name: &str, bytes: usize) -> Result<(), ApiError> {
        let mut known = self.0.lock().await;
        let (at, left) = match *known {
            Some((at, left)) if at.elapsed() < INTERVAL => (at, left),
            _ => {
                // A store that does not answer will not take the Event either, and says why.
                let space = store.size_and_quota().await.map_or(i64::MAX, |(size, quota)| space(size, quota));
                (Instant::now(), space)
            }
        };
        let rest = left.checked_sub_unsigned(bytes as u64).filter(|rest| *rest >= 0);
        *known = Some((at, rest.unwrap_or(left)));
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
