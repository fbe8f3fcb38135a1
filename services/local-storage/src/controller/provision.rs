//! Provisions the volume of a claim, as external-provisioner does for other CSI drivers. All functions are pure:
//! they read objects from a [`Plan`], and record their writes in it.
//!
//! This takes two steps. [`reconcile_unbound_claim`] creates a LocalVolume for the chosen node. Once that node reports
//! that the data exists, [`reconcile_new_volume`] creates the PersistentVolume, which Kubernetes binds to the claim.

use std::time::Duration;

use api_types::{Meta as _, Object as _};
use serde_json::json;
use storage_api::{
    DRIVER, FINALIZER, LocalVolume, NFS_PROVISIONER, Problem, RESTORE_ANNOTATION, Reason, SELECTED_NODE, Source, Spec,
};

use super::kinds::{Claim, Node, PersistentVolume, StorageClass};
use super::plan::Plan;
use super::request::{self, ProvisionError};
use super::{capacity, colocation, nfs, persistent_volumes, placement, recovery};

/// The reason of Events about a claim that gets no volume.
pub const PROVISIONING_FAILED: &str = "ProvisioningFailed";
/// How long a claim stays assigned to a node that has no space. Without this delay, a scheduler that keeps choosing the
/// same node would cause a busy loop.
const RESCHEDULE_DELAY: Duration = Duration::from_secs(1);

pub fn reconcile_unbound_claim(plan: &mut Plan<'_>, claim: &Claim) {
    let Some(class) = plan.get::<StorageClass>("", claim.class_name()) else { return };
    let outcome = match class.provisioner.as_str() {
        DRIVER => provision_local_volume(plan, claim, &class),
        NFS_PROVISIONER => nfs::provision(plan, claim, &class),
        _ => return,
    };
    match outcome {
        Ok(()) => {}
        Err(ProvisionError::Waiting(message)) => plan.inform(claim.identity(), "Provisioning", message),
        Err(ProvisionError::Invalid(message)) => plan.warn(claim.identity(), PROVISIONING_FAILED, message),
    }
}

/// Takes the next step towards a claim's LocalVolume. The claim is validated even while it waits for a pod or for the
/// volume binder, so that users see mistakes early.
fn provision_local_volume(plan: &mut Plan<'_>, claim: &Claim, class: &StorageClass) -> Result<(), ProvisionError> {
    let selected = claim.selected_node().unwrap_or_default();
    if !selected.is_empty() {
        let Some(node) = plan.get::<Node>("", selected) else {
            // The selected node no longer exists.
            set_selected_node(plan, claim, None);
            return Ok(());
        };
        if plan.get::<LocalVolume>("", &local_volume_name(claim, selected)).is_some() {
            return Ok(());
        }
        // The scheduler respects the topology, but a tenant can write the annotation too.
        if !class.allows(&node) {
            let message = format!("StorageClass {}: allowedTopologies: lacks the node {selected}", class.name());
            return Err(ProvisionError::Invalid(message));
        }
    }
    let waits_for_scheduler = selected.is_empty() && class.volume_binding_mode == "WaitForFirstConsumer";
    let mut spec = request::volume_spec(plan, claim, class)?;
    check_hides_no_data(plan, claim, &spec)?;
    if !spec.node_name.is_empty() {
        // A copy must be made on the node of its source.
        if plan.get::<Node>("", &spec.node_name).is_none() {
            let message = format!("spec.dataSource: is on the node {}, which is gone", spec.node_name);
            return Err(ProvisionError::Invalid(message));
        }
    } else if !selected.is_empty() {
        spec.node_name = selected.to_owned();
    } else if waits_for_scheduler && placement::fits_anywhere(plan, &spec, class) {
        // The scheduler will choose the node.
        return Ok(());
    } else {
        // Either the class binds immediately, or the volume fits nowhere and this call returns the explanation.
        spec.node_name = placement::node_with_most_space(plan, &spec, class)?;
    }
    // The claim is valid. Nothing is created until the scheduler and the volume binder have done their part.
    if waits_for_scheduler || !request::is_provisioning_requested(claim, class) {
        return Ok(());
    }
    if let Some(node) = colocation::required_node(plan, claim)? {
        spec.node_name = node;
    }
    if spec.node_name != selected {
        // Record the chosen node in the claim's `selected-node` annotation. The scheduler, which does not know where
        // the source of a copy is, places the pod on the node that the annotation names.
        set_selected_node(plan, claim, Some(&spec.node_name));
        return Ok(());
    }
    if !is_restore_of_backup(&spec) {
        recovery::check_nodes_have_reported(plan)?;
    }
    // Each namespace may have only a limited number of volumes and snapshots on a node.
    if placement::check_budget(plan, selected, claim.namespace(), claim.identity()) {
        let metadata = json!({"name": local_volume_name(claim, selected), "finalizers": [FINALIZER]});
        plan.warn_on_failure(claim.identity(), PROVISIONING_FAILED);
        plan.create::<LocalVolume>(json!({"metadata": metadata, "spec": spec}));
    }
    Ok(())
}

/// Fails if a node's disk still holds the data of an earlier claim of this name, which a new volume would hide.
fn check_hides_no_data(plan: &mut Plan<'_>, claim: &Claim, spec: &Spec) -> Result<(), ProvisionError> {
    // Only a restore from a backup skips this check, since the user has explicitly chosen other data. A clone does not
    // skip it, because reapplying an old manifest also brings back the claim's data source.
    if is_restore_of_backup(spec) {
        return Ok(());
    }
    recovery::check_no_data_is_waiting(plan, claim)
}

fn is_restore_of_backup(spec: &Spec) -> bool {
    matches!(spec.source, Some(Source::Backup(_)))
}

/// Returns the name of a claim's LocalVolume. It includes a hash of the node's name, so that a LocalVolume on a dead
/// node does not block a second attempt elsewhere.
fn local_volume_name(claim: &Claim, node: &str) -> String {
    format!("{}-{}", persistent_volumes::name_for(claim.uid()), &capacity::digest(&[node])[..8])
}

/// Sets the claim's `selected-node` annotation. `None` removes it, which makes the scheduler choose again.
fn set_selected_node(plan: &mut Plan<'_>, claim: &Claim, node: Option<&str>) {
    plan.patch(claim, json!({"metadata": {"annotations": {SELECTED_NODE: node}}}));
}

/// Decides about a LocalVolume that has never had a PersistentVolume. No pod can have written to such a volume, so it
/// is deleted as soon as its claim no longer waits for it.
pub fn reconcile_new_volume(plan: &mut Plan<'_>, local: &LocalVolume) {
    let spec = &local.spec;
    if let Some(volume) = plan.get::<PersistentVolume>("", &persistent_volumes::name_for(&spec.claim_ref.uid)) {
        // If an attempt on another node has won, this LocalVolume is not needed.
        if !volume.is_backed_by(local.name()) {
            plan.delete(local);
        }
        return;
    }
    let claim = plan.get::<Claim>(&spec.claim_ref.namespace, &spec.claim_ref.name);
    let Some(claim) = claim.filter(|claim| is_waiting_for(claim, spec)) else {
        plan.delete(local);
        return;
    };
    let Some(class) = plan.get::<StorageClass>("", claim.class_name()) else {
        plan.delete(local);
        return;
    };
    if let Some(problem) = &local.status.problem {
        handle_problem(plan, local, &claim, problem);
    } else if let Err(ProvisionError::Invalid(message)) = check_hides_no_data(plan, &claim, spec) {
        // After a restore of the store, a node may report the claim's data only when this volume has been requested.
        plan.warn(claim.identity(), PROVISIONING_FAILED, message);
    } else if local.status.created.is_some() {
        let mut volume = persistent_volumes::build(&claim, &class, spec.bytes);
        persistent_volumes::set_local_source(&mut volume, local.name(), &spec.node_name);
        persistent_volumes::create(plan, &claim, volume);
    }
}

/// Returns true if the claim is unbound, and still wants a volume on this node and from this backup.
fn is_waiting_for(claim: &Claim, spec: &Spec) -> bool {
    let backup = match &spec.source {
        Some(Source::Backup(id)) => Some(id.to_string()),
        _ => None,
    };
    claim.uid() == spec.claim_ref.uid
        && !claim.metadata.is_terminating()
        && claim.spec.volume_name.is_empty()
        && claim.selected_node() == Some(spec.node_name.as_str())
        && claim.metadata.annotation(RESTORE_ANNOTATION) == backup.as_deref()
}

/// Reports that the node could not create the volume, and starts over if that can help.
fn handle_problem(plan: &mut Plan<'_>, local: &LocalVolume, claim: &Claim, problem: &Problem) {
    plan.warn(claim.identity(), PROVISIONING_FAILED, format!("node {}: {}", local.spec.node_name, problem.message));
    // The volume cannot go to another node if it is a copy, which can be made only on the node of its source, or if it
    // shares a pod with a copy on this node.
    let is_tied_to_node = matches!(local.spec.source, Some(Source::Volume(_) | Source::Snapshot(_)))
        || colocation::required_node(plan, claim) == Ok(Some(local.spec.node_name.clone()));
    // A sealed volume cannot be copied, and the source claim is about to get another one.
    let has_lost_source = match &local.spec.source {
        Some(Source::Volume(id)) if local.status.created.is_none() => {
            plan.get::<LocalVolume>("", id).is_none_or(|source| source.spec.sealed)
        }
        _ => false,
    };
    // If the data or its source was lost, deleting the LocalVolume causes a new one to be created. If the node lacks
    // space, another node is chosen.
    if problem.reason == Reason::Lost || has_lost_source {
        plan.delete(local);
    } else if problem.reason == Reason::NoRoom
        && !is_tied_to_node
        && plan.has_elapsed(RESCHEDULE_DELAY, local.metadata.creation_timestamp)
    {
        set_selected_node(plan, claim, None);
    }
}
