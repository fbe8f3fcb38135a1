//! Deletes the node's ResourceSlices of drivers that have deregistered or cannot be reached, since nobody would prepare
//! the claims that the scheduler allocates from them.
//!
//! Upstream's kubelet deletes all slices when it starts. Here a start counts as the deregistration of every driver, so
//! those that are still there need not publish again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::resource::Resource;
use client::{DeleteParams, ListParams};
use daemon::backoff::Backoff;
use tokio::time::Instant;

use super::DraManager;

const SLICES: Resource<'static> = Resource::new("resource.k8s.io", "v1", "resourceslices", "ResourceSlice", false);
/// Upstream's time for a driver to come back, as after an update.
const DELAY: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// The times at which slices are to be deleted.
#[derive(Debug)]
pub struct Schedule {
    /// By the name of the driver; `None` while one of its registered endpoints is reachable.
    drivers: BTreeMap<String, Option<Instant>>,
    /// For all drivers that have not registered with this process; `None` once that is done.
    others: Option<Instant>,
}

impl Schedule {
    pub fn new(now: Instant) -> Self {
        Schedule { drivers: BTreeMap::new(), others: Some(now + DELAY) }
    }

    pub fn register(&mut self, driver: &str) {
        self.drivers.insert(driver.to_owned(), None);
    }

    pub fn deregister(&mut self, driver: &str, now: Instant) {
        self.drivers.insert(driver.to_owned(), Some(now + DELAY));
    }

    fn earliest(&self) -> Option<Instant> {
        self.drivers.values().copied().chain([self.others]).flatten().min()
    }

    pub(super) fn is_due(&self, driver: &str, now: Instant) -> bool {
        self.drivers.get(driver).copied().unwrap_or(self.others).is_some_and(|at| at <= now)
    }

    /// Forgets all that was due at `now`.
    fn finish(&mut self, now: Instant) {
        self.drivers.retain(|_, due| due.is_none_or(|at| at > now));
        self.others = self.others.filter(|at| *at > now);
    }
}

/// Follows the schedule for as long as the kubelet runs.
pub async fn run(claims: Arc<DraManager>, node: String) {
    let mut schedule = claims.wipes.subscribe();
    let mut backoff = RETRY;
    loop {
        let earliest = schedule.borrow_and_update().earliest();
        let now = Instant::now();
        match earliest {
            None => {
                let _ = schedule.changed().await;
            }
            // The delay is the same for all, so nothing earlier can be added meanwhile.
            Some(at) if at > now => tokio::time::sleep_until(at).await,
            Some(_) => match delete_due(&claims, &node, now).await {
                Ok(()) => {
                    backoff.reset();
                    claims.wipes.send_modify(|schedule| schedule.finish(now));
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to delete the ResourceSlices of drivers that have gone");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            },
        }
    }
}

async fn delete_due(claims: &DraManager, node: &str, now: Instant) -> Result<(), client::Error> {
    let params = ListParams { field_selector: format!("spec.nodeName={node}"), ..ListParams::default() };
    for slice in claims.client.list(SLICES, None, &params).await?.items {
        let driver = slice["spec"]["driver"].as_str().unwrap_or_default();
        let name = slice["metadata"]["name"].as_str().unwrap_or_default();
        // Only now, because the driver may have registered during the requests.
        let is_due = claims.wipes.borrow().is_due(driver, now);
        if is_due {
            tracing::info!(driver, slice = name, "deleting a ResourceSlice whose driver has gone");
            claims.client.delete(SLICES, None, name, &DeleteParams::default()).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_drivers_that_stay_away_lose_their_slices() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut schedule = Schedule::new(start);
        for driver in ["present", "back", "gone"] {
            schedule.register(driver);
        }
        schedule.deregister("back", at(5));
        schedule.deregister("gone", at(10));
        schedule.register("back");
        for (seconds, expected, next) in
            [(29, "", Some(30)), (30, "unknown", Some(40)), (39, "", Some(40)), (40, "gone", None), (99, "", None)]
        {
            let mut due = vec!["present", "back", "gone", "unknown"];
            due.retain(|driver| schedule.is_due(driver, at(seconds)));
            schedule.finish(at(seconds));
            assert_eq!((due.concat().as_str(), schedule.earliest()), (expected, next.map(at)), "after {seconds} s");
        }
    }
}
