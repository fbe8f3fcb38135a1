//! Builds the PersistentVolumes of the local and NFS classes, and applies their reclaim policy. All functions are pure:
//! they record writes in a [`Plan`], whose methods return true if they have added a write.

use api_types::{Meta as _, Object as _};
use apimachinery::meta;
use serde_json::{Value, json};
use storage_api::{DRIVER, LocalVolume, Spec, TOPOLOGY_KEY};

use super::kinds::{Claim, Node, PROVISIONED_BY, PersistentVolume, StorageClass, format_bytes, object_reference};
use super::plan::Plan;
use super::provision::PROVISIONING_FAILED;
use super::{nfs, recovery};

/// The finalizer that makes the reclaim policy apply even if a volume is deleted before its claim (KEP-2644).
pub const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

/// Returns the name of the PersistentVolume that is provisioned for a claim.
pub fn name_for(claim_uid: &str) -> String {
    format!("pvc-{claim_uid}")
}

/// Builds the PersistentVolume for a claim. The caller adds the volume source, `spec.csi` or `spec.nfs`.
pub fn build(claim: &Claim, class: &StorageClass, bytes: u64) -> Value {
    json!({
        "metadata": {
            "name": name_for(claim.uid()),
            "annotations": {PROVISIONED_BY: class.provisioner},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "capacity": {"storage": format_bytes(bytes)},
            "accessModes": claim.spec.access_modes,
            "volumeMode": claim.spec.volume_mode,
            "claimRef": object_reference(claim),
            "storageClassName": class.name(),
            "persistentVolumeReclaimPolicy": class.reclaim_policy,
            "mountOptions": class.mount_options,
        },
    })
}

/// Makes a LocalVolume the source of a PersistentVolume, and pins the PersistentVolume to the node. The node affinity
/// uses a label, because Kubernetes ignores `matchFields` in the affinity of a volume.
pub fn set_local_source(volume: &mut Value, local_volume: &str, node: &str) {
    let term = json!({"matchExpressions": [{"key": TOPOLOGY_KEY, "operator": "In", "values": [node]}]});
    volume["spec"]["csi"] = json!({"driver": DRIVER, "volumeHandle": local_volume});
    volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
}

/// Plans to create a PersistentVolume, and to tell the claim of the outcome.
pub fn create(plan: &mut Plan<'_>, claim: &Claim, volume: Value) {
    plan.warn_on_failure(claim.identity(), PROVISIONING_FAILED);
    let message = format!("Successfully provisioned volume {}", meta::name(&volume));
    plan.inform(claim.identity(), "ProvisioningSucceeded", message);
    plan.create::<PersistentVolume>(volume);
}

/// Keeps the LocalVolume informed of its binding, and applies the reclaim policy once the PersistentVolume has no
/// claim. Volumes of other drivers are ignored.
pub fn reconcile(plan: &mut Plan<'_>, volume: &PersistentVolume) {
    let mut local = None;
    if !volume.is_provisioned_on_nfs() {
        let Some(name) = volume.local_volume_name() else { return };
        local = plan.get::<LocalVolume>("", name);
        if local.is_none() && volume.status.phase == "Bound" {
            recovery::recover_from_persistent_volume(plan, volume, name);
        }
    }
    if let Some(local) = &local
        && (record_binding(plan, volume, local) || record_policy(plan, volume, local))
    {
        return;
    }
    // A volume that never had a claim is merely available, so it is reclaimed only if somebody deletes it.
    let had_claim = volume.spec.claim_ref.is_some();
    // A volume that an administrator has created by hand lacks this annotation, and its data is never deleted here.
    let is_provisioned = volume.metadata.annotation(PROVISIONED_BY).is_some();
    if is_provisioned && local.as_ref().is_some_and(|local| is_superseded(plan, volume, local)) && plan.delete(volume) {
        return;
    }
    if volume.is_unclaimed() {
        if is_provisioned && volume.has_delete_policy() && (had_claim || volume.metadata.is_terminating()) {
            return delete_with_data(plan, volume, local.as_deref());
        } else if volume.metadata.is_terminating() {
            plan.remove_finalizers(volume, &[FINALIZER]);
        }
    }
    // This write comes last, so that a retained volume can be deleted even if its server no longer exists.
    if volume.is_provisioned_on_nfs() {
        nfs::record_binding(plan, volume);
    }
}

/// Returns true for a released PersistentVolume whose data is now bound through another one. If an administrator made
/// it available again, a second claim would share the data.
fn is_superseded(plan: &mut Plan<'_>, volume: &PersistentVolume, local: &LocalVolume) -> bool {
    let Some(recorded) = local.spec.persistent_volume_name.as_deref().filter(|name| *name != volume.name()) else {
        return false;
    };
    let is_bound = |other: &PersistentVolume| other.status.phase == "Bound" && other.is_backed_by(local.name());
    volume.status.phase == "Released"
        && plan.get::<PersistentVolume>("", recorded).is_some_and(|other| is_bound(&other))
}

/// Takes the next step of the reclaim policy Delete.
fn delete_with_data(plan: &mut Plan<'_>, volume: &PersistentVolume, local: Option<&LocalVolume>) {
    if let Some(local) = local
        && local.spec.persistent_volume_name.as_deref() == Some(volume.name())
        // Data that was recovered from a disk is never deleted here. Its PersistentVolume may come from a restored
        // snapshot of the store (Corten's etcd), and so may be out of date.
        && !local.spec.recovered
    {
        // The PersistentVolume stays until the data is erased, unless the Node is gone. In that case the deleted
        // LocalVolume alone remains, so that the node erases the data if it returns.
        let has_planned_deletion = plan.delete(local);
        if has_planned_deletion || plan.get::<Node>("", &local.spec.node_name).is_some() {
            return;
        }
    }
    if volume.is_provisioned_on_nfs() {
        nfs::delete(plan, volume);
    }
    // The finalizer is removed in a later reconciliation, once the PersistentVolume is terminating.
    if plan.delete(volume) {
        return;
    }
    plan.remove_finalizers(volume, &[FINALIZER]);
}

/// Records in a LocalVolume whether its data is retained. Returns true if a write is planned.
fn record_policy(plan: &mut Plan<'_>, volume: &PersistentVolume, local: &LocalVolume) -> bool {
    let spec = &local.spec;
    // A new generation would abort a replacement, or hide that the spec is outdated.
    let is_settled = !spec.sealed && spec.replaces.is_none() && !spec.recovered && local.newer_ownership().is_none();
    let retained = !volume.has_delete_policy();
    if !is_settled || spec.erase || spec.retained == retained {
        return false;
    }
    // The node refuses an erasure from before the volume was retained, because that has a lower generation.
    let generation = spec.generation.saturating_add(retained.into());
    spec.persistent_volume_name.as_deref() == Some(volume.name())
        && plan.patch(local, json!({"spec": {"retained": retained, "generation": generation}}))
}

/// Records in a LocalVolume which PersistentVolume and claim it serves. An administrator or a volume populator may bind
/// the data to another volume or claim later. Returns true if a write is planned.
fn record_binding(plan: &mut Plan<'_>, volume: &PersistentVolume, local: &LocalVolume) -> bool {
    let is_bound = |volume: &PersistentVolume| volume.status.phase == "Bound" && volume.is_backed_by(local.name());
    let Spec { generation, recovered, .. } = local.spec;
    let mut spec = json!({"persistentVolumeName": volume.name(), "generation": generation.max(1)});
    // The first PersistentVolume is recorded at once. After that, only a bound one may change the record.
    if let Some(recorded) = &local.spec.persistent_volume_name {
        if !is_bound(volume) {
            return false;
        }
        // If two bound PersistentVolumes refer to the same LocalVolume, the recorded one keeps it.
        if recorded != volume.name() && plan.get::<PersistentVolume>("", recorded).is_some_and(|other| is_bound(&other))
        {
            return false;
        }
        let claim = volume.spec.claim_ref.clone().unwrap_or_default();
        let is_new_owner = claim.uid != local.spec.claim_ref.uid;
        // A volume that has been replaced must not return to the same claim. A recovered volume may be bound only once
        // its node has confirmed that the data is available.
        let was_replaced = !is_new_owner && local.spec.replaced_by.is_some();
        let is_unconfirmed = recovered && (!local.is_available() || local.spec.replaces.is_some());
        // A PersistentVolume from a restored snapshot of the store may name an earlier claim. That claim must not get
        // the data of the later claim for which the LocalVolume is waiting.
        let awaits_other_claim = is_new_owner && local.awaits_claim() && generation > 0;
        if was_replaced || awaits_other_claim || is_unconfirmed || local.newer_ownership().is_some() {
            return false;
        }
        spec["generation"] = generation.into();
        if is_new_owner {
            spec["generation"] = generation.saturating_add(1).into();
            spec["replacedBy"] = Value::Null;
        }
        spec["claimRef"] = json!(claim);
        spec["recovered"] = false.into();
        spec["bindRequested"] = false.into();
    } else {
        spec["retained"] = json!(!volume.has_delete_policy());
    }
    plan.patch(local, json!({"spec": spec}))
}
