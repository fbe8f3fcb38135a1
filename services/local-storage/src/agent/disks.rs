//! Reports the size and the free space of this node's disks in the status of its StorageNode. The status also lists the
//! *orphans*: data on the disks that has no LocalVolume or LocalSnapshot.
//!
//! A change that the driver has made, such as a new volume, is always published. Logs and container images change the
//! free space all the time, so other changes are published only once they are large enough to matter to the scheduler.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use controller::{Action, All, Change, Controller, Error, Informer};
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use serde_json::json;
use storage_api::{Disk, LocalData, NodeStatus, Orphan, Reason, Status};

use super::{Agent, BACKOFF, plan};

/// The disks are polled at this interval, because no event reports a change of free space.
const POLL_INTERVAL: Duration = Duration::from_secs(30);

struct Reporter<'a> {
    agent: &'a Agent,
    /// True if the next pass must publish even the smallest difference. This is set at startup, after a change by the
    /// driver, and after a failed write.
    must_be_exact: AtomicBool,
    /// The names of the disks that were usable in the previous pass.
    usable_disks: Mutex<Vec<String>>,
}

/// Runs until the future is dropped.
pub(super) async fn run(agent: &Agent) {
    let reporter = &Reporter { agent, must_be_exact: AtomicBool::new(true), usable_disks: Mutex::default() };
    let driver_changes = stream::unfold(agent.driver.changes(), move |mut changes| async move {
        changes.changed().await.ok()?;
        reporter.must_be_exact.store(true, Ordering::Relaxed);
        Some((All, changes))
    });
    // Also reconcile after each list. An empty one causes no event, although it means that all data on the disks is
    // orphaned. After a restore of the store, new claims wait for this pass even if nothing has changed.
    let lists = stream::select(agent.volumes.lists(), agent.snapshots.lists()).map(|()| All);
    Controller::singleton("local-storage-disks")
        .backoff(BACKOFF)
        .watches_optional(&agent.storage_node, |_| [All])
        .watches_optional(&agent.volumes, if_added_or_removed)
        .watches_optional(&agent.snapshots, if_added_or_removed)
        .reconcile_on(lists)
        .reconcile_on(driver_changes)
        .run(|All| reporter.reconcile())
        .await;
}

/// Asks for a pass if an object has appeared or vanished, since that can change the orphans.
fn if_added_or_removed<T>(change: &Change<T>) -> Option<All> {
    if matches!(change, Change::Applied { old: Some(_), .. }) { None } else { Some(All) }
}

/// Lists the volumes and snapshots that are on the disks but have no object on this node, up to
/// [`NodeStatus::MAX_ORPHANS`].
fn orphans(agent: &Agent) -> Vec<Orphan> {
    let mut orphans = orphans_of(agent, &agent.volumes);
    orphans.extend(orphans_of(agent, &agent.snapshots));
    orphans.truncate(NodeStatus::MAX_ORPHANS);
    orphans
}

fn orphans_of<T: LocalData>(agent: &Agent, informer: &Informer<T>) -> Vec<Orphan> {
    if !informer.is_synced() {
        return Vec::new();
    }
    let mut records = agent.driver.records(T::KIND);
    // A record without a claim was made by a direct call to the CSI socket, and never had an object.
    records.retain(|record| !record.claim_ref.uid.is_empty() && informer.get("", &record.id).is_none());
    records.iter().map(Orphan::of).collect()
}

/// Returns the value for [`NodeStatus::compared_revision`]: the revision of the cache if a renewal is due and all
/// volumes have their objects, and otherwise the published value.
fn compared_revision(agent: &Agent, published: &NodeStatus) -> u64 {
    // The revision is read first, so that the cache is at least as new as it.
    let revision = agent.volumes.revision().filter(|revision| published.needs_comparison(*revision));
    revision.filter(|_| orphans_of(agent, &agent.volumes).is_empty()).unwrap_or(published.compared_revision)
}

impl Reporter<'_> {
    async fn reconcile(&self) -> Result<Action, Error> {
        let agent = self.agent;
        let must_be_exact = self.must_be_exact.swap(false, Ordering::Relaxed);
        let disks = agent.driver.disks().await;
        let usable: Vec<String> =
            disks.iter().filter(|disk| disk.failure.is_none()).map(|disk| disk.name.clone()).collect();
        let previously_usable = std::mem::replace(&mut *self.usable_disks.lock(), usable.clone());
        if usable != previously_usable {
            // The volumes on a disk that has come or gone need a new status.
            self.enqueue_matching(|_| true);
        }
        let storage_node = agent.storage_node.get("", &agent.node);
        let status = storage_node.map(|object| object.status.clone()).unwrap_or_default();
        let published = &status.disks;
        let has_more_space = published.iter().zip(&disks).any(|(old, new)| new.available_bytes > old.available_bytes);
        if must_be_exact && has_more_space {
            // The driver has freed space, so retry the objects that did not fit.
            self.enqueue_matching(|status| status.has_problem(Reason::NoRoom));
        }
        if must_be_exact {
            // The trash may have erased a volume whose status still offers to undelete it.
            self.enqueue_matching(|status| status.has_problem(Reason::Lost));
        }
        let is_outdated = if must_be_exact { *published != disks } else { plan::has_drifted(published, &disks) };
        let has_comparison_changed =
            status.orphans != orphans(agent) || status.compared_revision != compared_revision(agent, &status);
        // This release always sets `supports_recovery`. A status without that flag is therefore rewritten even if the
        // disks and the orphans are unchanged.
        if (is_outdated || has_comparison_changed || !status.supports_recovery)
            && let Err(error) = publish(agent, disks).await
        {
            self.must_be_exact.store(true, Ordering::Relaxed);
            return Err(error.into());
        }
        Ok(Action::Requeue(POLL_INTERVAL))
    }

    /// Queues the volumes and snapshots whose status meets `condition` for reconciliation.
    fn enqueue_matching(&self, condition: fn(&Status) -> bool) {
        self.agent.enqueue_matching(&self.agent.volumes, condition);
        self.agent.enqueue_matching(&self.agent.snapshots, condition);
    }
}

/// Writes the status of the StorageNode. Does nothing until the control plane has created that object.
pub(super) async fn publish(agent: &Agent, disks: Vec<Disk>) -> Result<(), client::Error> {
    let Some(storage_node) = agent.storage_node.get("", &agent.node) else { return Ok(()) };
    let compared_revision = compared_revision(agent, &storage_node.status);
    let status = NodeStatus { disks, orphans: orphans(agent), supports_recovery: true, compared_revision };
    agent.write_status(storage_node.as_ref(), json!(status)).await
}
