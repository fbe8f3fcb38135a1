//! Brings the cluster's objects in line with the nodes' disks after the two have come to disagree, which happens when a
//! snapshot of the store is restored or a CustomResourceDefinition is deleted.
//!
//! The disks are the source of truth. An *orphan* (data without an object) gets its object back, marked as *recovered*.
//! An object is *outdated* if it is older than the volume's record on the disk. The controller updates it from that
//! record, unless the update would take the volume away from a claim. An administrator resolves such a conflict with
//! `cortenctl volumes bind`. All functions are pure: they record writes in a [`Plan`].

use std::sync::Arc;
use std::time::Duration;

use api_types::custom_resource::definition_name;
use api_types::{Meta as _, Object as _};
use controller::Informer;
use controller::crd::CustomResourceDefinition;
use jiff::Timestamp;
use serde_json::json;
use storage_api::{
    FINALIZER, Kind, Layout, LocalData, LocalSnapshot, LocalVolume, Orphan, Ownership, Source, Spec, StorageNode,
};

use super::kinds::{Cached, Claim, Node, PersistentVolume, StorageClass};
use super::plan::Plan;
use super::request::ProvisionError;
use super::{indexes, persistent_volumes};
use crate::driver::MAX_RECORDS;

/// How long new claims wait for a node after a restore of the store. The limit keeps a single broken or compromised
/// node from blocking all claims.
const REPORT_TIMEOUT: Duration = Duration::from_secs(90);

/// Creates the objects of the volumes and snapshots that a node has found on its disks.
pub fn recover_orphans(plan: &mut Plan<'_>, storage_node: &StorageNode) {
    let node = storage_node.name();
    if storage_node.status.orphans.is_empty() {
        return;
    }
    // The limit keeps a compromised node from filling the store with objects. An honest node stays below it, because
    // its driver holds at most `MAX_RECORDS` volumes and snapshots.
    let key = indexes::on_node(node);
    if plan.count_by_index::<LocalVolume>(&key) + plan.count_by_index::<LocalSnapshot>(&key) >= 2 * MAX_RECORDS {
        return;
    }
    plan.warn_on_failure(storage_node.identity(), "RecoveryFailed");
    for orphan in &storage_node.status.orphans {
        match orphan.kind {
            Kind::Volume => recover::<LocalVolume>(plan, node, orphan),
            Kind::Snapshot => recover::<LocalSnapshot>(plan, node, orphan),
        }
    }
}

/// Creates the object of one orphan. An existing object of that name is left alone, even if it names another node,
/// because a node must not be able to take over a volume.
fn recover<T: LocalData + Cached>(plan: &mut Plan<'_>, node: &str, orphan: &Orphan) {
    if plan.get::<T>("", &orphan.name).is_none() && !is_definition_deleted::<T>(plan) {
        let metadata = json!({"name": orphan.name, "finalizers": [FINALIZER]});
        plan.create::<T>(json!({"metadata": metadata, "spec": orphan.spec(node)}));
    }
}

/// Creates the missing LocalVolume `name` of a bound PersistentVolume. The node then reports what has become of the
/// data. Without an object, nothing would tell the claim's owner if the data is in the trash or gone.
pub fn recover_from_persistent_volume(plan: &mut Plan<'_>, volume: &PersistentVolume, name: &str) {
    let node = &volume.spec.node;
    if let Some(storage_node) = plan.get::<StorageNode>("", node) {
        // A node that does not support recovery would create an empty volume for the new object. If the node reports
        // the volume as an orphan, `recover_orphans` creates the object from that report, which is more accurate.
        let status = &storage_node.status;
        if !status.supports_recovery || status.orphans.iter().any(|orphan| orphan.name == name) {
            return;
        }
    }
    if node.is_empty() || is_definition_deleted::<LocalVolume>(plan) {
        return;
    }
    let is_block = volume.spec.volume_mode.as_deref() == Some("Block");
    let class = plan.get::<StorageClass>("", &volume.spec.storage_class_name);
    let layout = class.and_then(|class| Layout::parse(class.parameter_pairs(), is_block).ok());
    let spec = Spec {
        node_name: node.clone(),
        claim_ref: volume.spec.claim_ref.clone().unwrap_or_default(),
        layout: layout.unwrap_or_default(),
        bytes: volume.spec.capacity.bytes(),
        persistent_volume_name: Some(volume.name().to_owned()),
        recovered: true,
        ..Spec::default()
    };
    plan.create::<LocalVolume>(json!({"metadata": {"name": name, "finalizers": [FINALIZER]}, "spec": spec}));
}

/// Returns true if the CustomResourceDefinition of a kind is missing or is being deleted.
fn is_definition_deleted<T: LocalData>(plan: &mut Plan<'_>) -> bool {
    let definition = plan.get::<CustomResourceDefinition>("", &definition_name(T::RESOURCE));
    definition.is_none_or(|definition| definition.metadata.is_terminating())
}

/// Removes the finalizer of a deleted object without erasing its data, if the object is outdated or its definition is
/// being deleted. The node then reports the data as an orphan, which gets a new object. Returns true in these cases.
pub fn cancel_deletion<T: LocalData>(plan: &mut Plan<'_>, local: &T) -> bool {
    if !local.metadata().is_terminating() {
        return false;
    }
    let is_outdated = local.status().ownership.as_ref().is_some_and(|ownership| ownership.outranks(local.spec()));
    // Deleting a definition deletes all its objects, whatever their reclaim policies say.
    let is_cancelled = is_outdated || is_definition_deleted::<T>(plan);
    if is_cancelled {
        plan.remove_finalizers(local, &[FINALIZER]);
    }
    is_cancelled
}

/// Reconciles a LocalVolume that is recovered or outdated. `claim` is the claim that has the name in `spec.claimRef`,
/// and `is_claimed` says whether the LocalVolume's PersistentVolume is bound.
pub fn reconcile_volume(plan: &mut Plan<'_>, local: &LocalVolume, claim: Option<&Claim>, is_claimed: bool) {
    if let Some(on_disk) = local.newer_ownership() {
        follow_disk(plan, local, on_disk, is_claimed);
    } else if is_claimed {
        // A PersistentVolume from an older state of the store can bind a volume that has been replaced since.
        plan.patch(local, json!({"spec": {"released": false}}));
    } else if let Some(claim) = claim.filter(|claim| claim.uid() == local.spec.claim_ref.uid) {
        bind(plan, local, claim);
    }
}

/// Updates an outdated LocalVolume from `on_disk`. Does nothing if the volume is bound to a claim, but the disk says
/// that the volume belongs to another claim or has been replaced.
fn follow_disk(plan: &mut Plan<'_>, local: &LocalVolume, on_disk: &Ownership, is_claimed: bool) {
    let is_replaced = on_disk.replaced_by.is_some();
    let serves_same_claim = on_disk.claim_ref.uid == local.spec.claim_ref.uid && !is_replaced;
    if is_claimed && !serves_same_claim {
        return;
    }
    // The policy comes first, because the current generation would let the policy Delete erase the data.
    if on_disk.retained
        && let Some(name) = &local.spec.persistent_volume_name
        && let Some(volume) = plan.get::<PersistentVolume>("", name)
        && volume.is_backed_by(local.name())
        && volume.has_delete_policy()
    {
        plan.patch(&*volume, json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}));
        return;
    }
    let mut spec = json!(on_disk);
    // No further pod may start to use a sealed volume.
    spec["sealed"] = json!(!is_claimed);
    spec["bindRequested"] = false.into();
    if !is_claimed {
        // The claim that the disk names may be missing from the store, so the volume waits for it.
        spec["recovered"] = true.into();
        spec["released"] = false.into();
    }
    plan.patch(local, json!({"spec": spec}));
}

/// Creates the PersistentVolume of a recovered volume, if its claim has none. An administrator must request this with
/// `spec.bindRequested`, because several recovered volumes can name the same claim, and the controller cannot tell
/// which of them has the right data.
fn bind(plan: &mut Plan<'_>, local: &LocalVolume, claim: &Claim) {
    if !local.spec.bind_requested || !local.awaits_claim() || !local.is_available() || claim.metadata.is_terminating() {
        return;
    }
    let name = match claim.spec.volume_name.as_str() {
        "" => persistent_volumes::name_for(claim.uid()),
        name => name.to_owned(),
    };
    if plan.get::<PersistentVolume>("", &name).is_some() {
        return;
    }
    let Some(class) = plan.get::<StorageClass>("", claim.class_name()) else {
        let message = format!("spec.storageClassName: there is no StorageClass {:?}", claim.class_name());
        return plan.warn(claim.identity(), super::provision::PROVISIONING_FAILED, message);
    };
    let mut volume = persistent_volumes::build(claim, &class, local.spec.bytes);
    volume["metadata"]["name"] = name.into();
    if local.spec.retained {
        volume["spec"]["persistentVolumeReclaimPolicy"] = "Retain".into();
    }
    persistent_volumes::set_local_source(&mut volume, local.name(), &local.spec.node_name);
    persistent_volumes::create(plan, claim, volume);
}

/// Returns true, and warns the claim, if the claim has a *rival*: an unbound recovered volume that may have newer data
/// than the `bound` one, so that pods have to wait.
pub fn has_rival(plan: &mut Plan<'_>, claim: &Claim, bound: &LocalVolume) -> bool {
    for cached in waiting_volumes(plan, claim) {
        // Reading the volume through the plan causes another reconciliation when its node reports its age.
        if let Some(rival) =
            plan.get::<LocalVolume>("", cached.name()).filter(|waiting| is_rival(waiting, claim, bound))
        {
            plan.warn(claim.identity(), "VolumeOutdated", rival.disagreement().unwrap_or_default());
            return true;
        }
    }
    false
}

/// Decides about a volume that waits for a claim with the name of `claim`, which has the volume `bound`.
///
/// It has served that very claim if the claim's volume was replaced while its node was down. It has served a later
/// claim if the claim was deleted and created again, and its volume was retained. The volume of an earlier claim, which
/// a node brings back after a long repair, must not stop the application.
fn is_rival(waiting: &LocalVolume, claim: &Claim, bound: &LocalVolume) -> bool {
    let created = |volume: &LocalVolume| volume.status.created.as_ref()?.parse::<Timestamp>().ok();
    let is_older = created(waiting).zip(created(bound)).is_some_and(|(waiting, bound)| waiting < bound);
    // An older volume whose object has been there all along waits because it was bound again after the snapshot.
    let has_returned = waiting.metadata.creation_timestamp > claim.metadata.creation_timestamp;
    // Whoever restores a backup into a new claim has chosen that over the volumes of earlier claims. A volume that has
    // been moved has a backup as its source too, and cannot be told apart here.
    let is_restored = matches!(bound.spec.source, Some(Source::Backup(_)));
    let is_superseded = is_older && (has_returned || is_restored);
    let may_be_newer = waiting.spec.claim_ref.uid == claim.uid() || !is_superseded;
    may_be_newer && waiting.spec.generation > 0 && waiting.spec.replaced_by.is_none()
}

/// Keeps a claim from getting an empty volume while a recovered volume holds the data of a claim of the same name.
pub fn check_no_data_is_waiting(plan: &mut Plan<'_>, claim: &Claim) -> Result<(), ProvisionError> {
    let waiting = waiting_volumes(plan, claim);
    if waiting.is_empty() {
        return Ok(());
    }
    let message = waiting.iter().find_map(|volume| volume.disagreement()).unwrap_or_default();
    Err(ProvisionError::Invalid(format!("metadata.name: {message}")))
}

/// Keeps a new claim from getting an empty volume while a Ready node has yet to report the volumes that a restored
/// store lacks. One of them may hold the data of an earlier claim of the same name.
pub fn check_nodes_have_reported(plan: &mut Plan<'_>) -> Result<(), ProvisionError> {
    // The cache of the StorageNodes may still show the store as it was before the restore.
    let revision = plan.untracked::<Claim>().iter().find_map(Informer::revision).unwrap_or_default();
    let is_outdated = |storage_node: &Arc<StorageNode>| storage_node.status.predates_restore(revision);
    let mut awaited = Vec::new();
    for storage_node in plan.untracked::<StorageNode>().iter().flat_map(Informer::iter).filter(is_outdated) {
        let name = storage_node.name();
        // Reading the StorageNode through the plan causes another reconciliation when the node reports.
        if plan.get::<Node>("", name).is_some_and(|node| node.ready_status() == Some("True"))
            && plan.get::<StorageNode>("", name).as_ref().is_some_and(is_outdated)
            && !plan.has_awaited_node(name, revision, REPORT_TIMEOUT)
        {
            awaited.push(name.to_owned());
        }
    }
    let Some(node) = awaited.iter().min() else { return Ok(()) };
    let message = format!("the store has been restored, and the node {node} has yet to report its volumes");
    Err(ProvisionError::Waiting(message))
}

/// Lists the recovered LocalVolumes that wait for a claim of this name.
fn waiting_volumes(plan: &mut Plan<'_>, claim: &Claim) -> Vec<Arc<LocalVolume>> {
    let key = indexes::awaiting_claim(claim.namespace(), claim.name());
    // `count_by_index` makes the controller reconcile again when the index changes. `by_index` would do so too, but it
    // would discard the whole plan if any LocalVolume could not be deserialized.
    if plan.count_by_index::<LocalVolume>(&key) == 0 {
        return Vec::new();
    }
    plan.untracked::<LocalVolume>().iter().flat_map(|informer| informer.by_index(&key)).collect()
}
