//! Reconciles LocalVolumes and LocalSnapshots, the objects that represent data on a node's disks.
//!
//! This module enables scheduled backups, records a warning Event on a claim whose data is lost or unreachable, and
//! tells the node to erase the data of a deleted object. All functions are pure: they record writes in a [`Plan`],
//! whose methods return true if they have added a write.

use std::sync::Arc;
use std::time::Duration;

use api_types::{Meta as _, Object as _};
use serde_json::{Value, json};
use storage_api::{FINALIZER, Format, LocalData, LocalSnapshot, LocalVolume, Reason};

use super::kinds::{Claim, Node, PersistentVolume};
use super::plan::Plan;
use super::{backups, indexes, persistent_volumes, provision, recovery, replace};

/// How long a deleted object is kept after its Node has gone. If the node returns within this time, it still erases the
/// data.
const ERASE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// How long the controller waits before it undoes the deletion of a bound LocalVolume. If the claim is deleted in that
/// time too, the volume is deleted as usual.
const UNDO_DELAY: Duration = Duration::from_secs(5);

pub fn reconcile_volume(plan: &mut Plan<'_>, local: &LocalVolume) {
    if plan.add_finalizers(local, &[FINALIZER]) || recovery::cancel_deletion(plan, local) {
        return;
    }
    if let Some(old_name) = &local.spec.replaces {
        replace::reconcile(plan, local, old_name);
    } else if local.spec.persistent_volume_name.is_none() && !local.metadata.is_terminating() {
        provision::reconcile_new_volume(plan, local);
    } else {
        reconcile_provisioned_volume(plan, local);
    }
}

/// Decides about a LocalVolume that has had a PersistentVolume, or that has been deleted.
fn reconcile_provisioned_volume(plan: &mut Plan<'_>, local: &LocalVolume) {
    let spec = &local.spec;
    let volume_name = match &spec.persistent_volume_name {
        Some(name) => name.clone(),
        None => persistent_volumes::name_for(&spec.claim_ref.uid),
    };
    let volume = plan.get::<PersistentVolume>("", &volume_name).filter(|volume| volume.is_backed_by(local.name()));
    let is_claimed = volume.as_ref().is_some_and(|volume| !volume.is_unclaimed());
    let claim = plan.get::<Claim>(&spec.claim_ref.namespace, &spec.claim_ref.name);
    let bound_claim = claim.as_ref().filter(|claim| is_claimed && claim.spec.volume_name == volume_name);
    if local.metadata.is_terminating() {
        // The data is erased only if no claim uses it and no reclaim policy retains it.
        if !is_claimed && volume.as_ref().is_none_or(|volume| volume.has_delete_policy()) {
            erase(plan, local);
            return;
        }
        // A deletion that stayed pending would erase the data as soon as a restore sets the volume aside. Without its
        // object, the node reports the volume, and it gets a new one.
        let is_in_use = bound_claim.is_some_and(|claim| !claim.metadata.is_terminating());
        let can_be_reported = !spec.sealed && local.is_available() && local.status.ownership.is_some();
        if is_in_use && can_be_reported && plan.has_elapsed(UNDO_DELAY, local.metadata.deletion_timestamp) {
            let message = format!("is not deleted, because the PVC {} is bound to it", spec.claim_ref);
            plan.inform(local.identity(), "VolumeInUse", message);
            plan.remove_finalizers(local, &[FINALIZER]);
            return;
        }
        let message = format!("is erased only together with PersistentVolume {volume_name}");
        plan.warn(local.identity(), "VolumeInUse", message);
    }
    let mut changes = backups::spec_patch(plan, local, bound_claim.map(Arc::as_ref));
    let is_being_replaced = is_being_replaced(plan, local);
    if spec.recovered || local.newer_ownership().is_some() {
        // The volume is marked as recovered, or the disk has a newer record of the volume's owner than the spec.
        // Until the cluster and the disk agree, the volume keeps its backup schedule. Backups of a volume that has been
        // replaced or set aside would pass for the newest data of its claim.
        changes["scheduledBackups"] = json!(spec.scheduled_backups && !spec.released && spec.replaced_by.is_none());
        let has_planned_patch = plan.patch(local, json!({"spec": changes}));
        if !has_planned_patch && !is_being_replaced {
            recovery::reconcile_volume(plan, local, claim.as_deref(), is_claimed);
        }
    } else {
        changes["released"] = json!(!is_claimed);
        // A seal keeps new pods from using the volume. A volume is sealed in three cases: while it is being replaced,
        // for good once it has been replaced, and while its claim has a rival (another volume that may hold newer
        // data).
        let is_replaced = spec.replaced_by.is_some() && volume.is_none();
        if is_replaced || (!is_being_replaced && bound_claim.is_some_and(|it| recovery::has_rival(plan, it, local))) {
            // A replaced volume normally has its seal already, but earlier releases remove it after a rollback.
            changes["sealed"] = true.into();
            changes["scheduledBackups"] = false.into();
        } else if spec.sealed && !is_being_replaced {
            // None of the three cases applies, so the seal is left over, for example from an aborted replacement.
            // Raising the generation keeps an old copy of the replacement request from taking effect again.
            changes["sealed"] = false.into();
            changes["replacedBy"] = Value::Null;
            changes["generation"] = spec.generation.saturating_add(1).into();
        } else if spec.generation == 0 && !spec.sealed && is_claimed && local.status.ownership.is_some() {
            // The volume is from an earlier release, and its node has now been upgraded. Only with a generation does
            // the node refuse the orders in a snapshot of the store that the earlier release has taken.
            changes["generation"] = 1.into();
        }
        plan.patch(local, json!({"spec": changes}));
    }
    if let Some(claim) = bound_claim {
        warn_if_unusable(plan, local, claim);
    }
}

fn is_being_replaced(plan: &mut Plan<'_>, local: &LocalVolume) -> bool {
    // The lookup of replacements fails if any LocalVolume is unreadable, so skip it where the answer cannot matter.
    if !local.spec.sealed && local.newer_ownership().is_none() {
        return false;
    }
    // The API server cannot confirm that an index is complete, but it does confirm a volume that is read by its name.
    plan.get::<LocalVolume>("", local.spec.replaced_by.as_deref().unwrap_or_default());
    !replace::replacements(plan, local.name()).is_empty()
}

pub fn reconcile_snapshot(plan: &mut Plan<'_>, local: &LocalSnapshot) {
    if local.metadata.is_terminating() && !recovery::cancel_deletion(plan, local) {
        erase(plan, local);
    }
}

/// Has the node erase the data of a deleted object, and then removes the object's finalizer.
fn erase<T: LocalData>(plan: &mut Plan<'_>, local: &T) {
    // The data must stay while a volume or a snapshot is still being copied from it.
    let key = indexes::unfinished_copies_of(T::KIND, local.name());
    let volume_copies = plan.by_index::<LocalVolume>("", &key);
    let mut snapshot_copies = plan.by_index::<LocalSnapshot>("", &key);
    // The node refuses to copy a sealed volume, so a snapshot that has failed would never finish.
    snapshot_copies.retain(|copy| !local.spec().sealed || copy.status.problem.is_none());
    if let Some(message) = describe_first_copy(&volume_copies).or_else(|| describe_first_copy(&snapshot_copies)) {
        plan.warn(local.identity(), "VolumeInUse", message);
        return;
    }
    if plan.patch(local, json!({"spec": {"erase": true}})) {
        return;
    }
    let is_node_gone = plan.get::<Node>("", &local.spec().node_name).is_none();
    if local.status().erased || (is_node_gone && plan.has_elapsed(ERASE_TIMEOUT, local.metadata().deletion_timestamp)) {
        plan.remove_finalizers(local, &[FINALIZER]);
    } else if let Some(problem) = &local.status().problem {
        plan.warn(local.identity(), "VolumeFailedDelete", problem.message.clone());
    }
}

/// Returns the message for a source that cannot be erased because of these unfinished copies, if there are any.
fn describe_first_copy(copies: &[Arc<impl LocalData>]) -> Option<String> {
    let copy = copies.first()?;
    Some(format!(
        "cannot be erased until the copy {} has finished or its PVC {:?} is deleted",
        copy.name(),
        copy.spec().claim_ref.name
    ))
}

/// Warns the claim if no pod can use its volume.
fn warn_if_unusable(plan: &mut Plan<'_>, local: &LocalVolume, claim: &Claim) {
    // If a recovered volume has been replaced, or the spec is older than the record on the disk, the warning describes
    // that disagreement. A recovered volume that is merely lost gets the advice at the end of this function instead.
    let was_moved = local.is_lost() && local.status.ownership.as_ref().is_some_and(|it| it.replaced_by.is_some());
    let is_replaced = was_moved || (local.spec.recovered && local.spec.replaced_by.is_some());
    if (is_replaced || local.newer_ownership().is_some())
        && let Some(disagreement) = local.disagreement()
    {
        return plan.warn(claim.identity(), "VolumeOutdated", disagreement);
    }
    let name = &local.spec.node_name;
    if let Some(problem) = local.status.problem.as_ref().filter(|problem| problem.is_damaged()) {
        let message = format!("The volume on node {name} is damaged: {}", problem.message);
        return plan.warn(claim.identity(), "VolumeDamaged", message);
    }
    let node = plan.get::<Node>("", name);
    let unreachable = |detail: &str| ("VolumeUnreachable", format!("The volume is on node {name}, {detail}"));
    let (reason, cause) = match (node, &local.status.problem) {
        (_, Some(problem)) if problem.reason == Reason::Lost => {
            ("VolumeLost", format!("Node {name} no longer has the volume: {}", problem.message))
        }
        (None, _) => unreachable("which has left the cluster"),
        (Some(node), _) if node.ready_status() == Some("Unknown") => {
            unreachable("which does not respond; the volume will be available again when the node returns")
        }
        // If the volume is smaller than its spec, the problem is a failed expansion, which leaves it usable.
        (_, Some(problem)) if local.status.bytes >= local.spec.bytes => {
            unreachable(&format!("which reports: {}", problem.message))
        }
        _ => return,
    };
    plan.warn(claim.identity(), reason, format!("{cause}. {}", recovery_advice(local)));
}

fn recovery_advice(local: &LocalVolume) -> String {
    let claim = format!("{}/{}", local.spec.claim_ref.namespace, local.spec.claim_ref.name);
    let start_over = "delete the PVC and its pod to start with an empty volume";
    let advice = match local.status.backup.last_or_source(local.spec.source.as_ref()) {
        Some(backup) => format!(
            "restore the backup of {} with cortenctl volumes restore {claim} --to NODE, or {start_over}",
            backup.time
        ),
        // A volume that is a plain directory cannot be backed up, so there are no older backups to point to.
        None if local.spec.layout.format == Format::Directory => start_over.to_owned(),
        None => format!("look for an earlier volume's backup with cortenctl volumes backups {claim}, or {start_over}"),
    };
    format!("If the volume does not come back, {advice}")
}
