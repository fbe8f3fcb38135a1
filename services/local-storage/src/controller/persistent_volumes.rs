//! The PersistentVolumes of our classes: their form, and their reclaim policy. Pure.

use apimachinery::meta;
use apimachinery::tree::str_at;
use serde::Deserialize as _;
use serde_json::{Value, json};
use storage_api::{ClaimRef, DRIVER, NFS_PROVISIONER, TOPOLOGY_KEY};

use super::nfs::Folder;
use super::plan::{Plan, Write, is_deleted};
use super::request::{claim_ref, format_bytes, handle};
use crate::resources::{self, CLAIMS, LOCAL_VOLUMES, NODES, PERSISTENTVOLUMES};

const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Makes the reclaim policy hold even if the volume is deleted before its claim (KEP-2644).
const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";

pub fn name(claim_uid: &str) -> String {
    format!("pvc-{claim_uid}")
}

pub fn is_nfs(volume: &Value) -> bool {
    meta::annotation(volume, PROVISIONED_BY) == Some(NFS_PROVISIONER)
}

/// Builds a claim's volume, without its source.
pub fn new(claim: &Value, class: &Value, bytes: u64) -> Value {
    let mut reference = json!(claim_ref(claim));
    reference["apiVersion"] = CLAIMS.api_version().into();
    reference["kind"] = CLAIMS.kind.into();
    json!({
        "metadata": {
            "name": name(meta::uid(claim)),
            "annotations": {PROVISIONED_BY: class["provisioner"]},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "capacity": {"storage": format_bytes(bytes)},
            "accessModes": claim["spec"]["accessModes"],
            "volumeMode": claim["spec"]["volumeMode"],
            "claimRef": reference,
            "storageClassName": meta::name(class),
            "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
            "mountOptions": class["mountOptions"],
        },
    })
}

/// Makes a LocalVolume the source of a volume. It is pinned by a label, since `matchFields` fits every node here.
pub fn point_at(volume: &mut Value, local: &str, node: &str) {
    let term = json!({"matchExpressions": [{"key": TOPOLOGY_KEY, "operator": "In", "values": [node]}]});
    volume["spec"]["csi"] = json!({"driver": DRIVER, "volumeHandle": local});
    volume["spec"]["nodeAffinity"] = json!({"required": {"nodeSelectorTerms": [term]}});
}

pub fn create(plan: &mut Plan<'_>, claim: &Value, volume: Value) {
    plan.warn_on_failure(claim, "ProvisioningFailed");
    plan.note(claim, "ProvisioningSucceeded", format!("Successfully provisioned volume {}", meta::name(&volume)));
    plan.create(PERSISTENTVOLUMES, volume);
}

/// Returns true if the volume has no claim, nor is about to be bound to one.
pub fn is_unclaimed(volume: &Value) -> bool {
    matches!(str_at(volume, &["status", "phase"]), "Released" | "Failed") || volume["spec"]["claimRef"].is_null()
}

pub fn reclaim(plan: &mut Plan<'_>, volume: &Value) -> Option<()> {
    let local = if is_nfs(volume) { None } else { plan.get(LOCAL_VOLUMES, "", handle(volume)?) };
    if local.as_ref().is_some_and(|local| adopt(plan, volume, local)) || !is_unclaimed(volume) {
        return None;
    }
    let is_released = !volume["spec"]["claimRef"].is_null();
    let is_provisioned = meta::annotation(volume, PROVISIONED_BY).is_some();
    if is_provisioned
        && volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete"
        && (is_released || is_deleted(volume))
    {
        if let Some(local) = local.filter(|local| local["spec"]["persistentVolumeName"] == meta::name(volume)) {
            // A node that is gone finds the order if it returns.
            if plan.delete(LOCAL_VOLUMES, &local) || plan.get(NODES, "", &resources::spec(&local)?.node_name).is_some()
            {
                return None;
            }
        }
        if plan.delete(PERSISTENTVOLUMES, volume) {
            return None;
        }
        if is_nfs(volume) && meta::finalizers(volume).contains(&FINALIZER) {
            plan.warn_on_failure(volume, "VolumeFailedDelete");
            plan.writes.extend(Folder::of(volume).map(Write::RemoveFolder));
        }
    }
    if is_deleted(volume) {
        plan.finalize(PERSISTENTVOLUMES, volume, &[FINALIZER], false);
    }
    None
}

/// Tells a LocalVolume its PersistentVolume and claim, which an administrator or a populator may change. Returns true
/// if that takes a write.
fn adopt(plan: &mut Plan<'_>, volume: &Value, local: &Value) -> bool {
    let is_bound = |volume: &Value| volume["status"]["phase"] == "Bound" && handle(volume) == Some(meta::name(local));
    let mut spec = json!({"persistentVolumeName": meta::name(volume)});
    if let Some(known) = local["spec"]["persistentVolumeName"].as_str() {
        let is_taken = |plan: &mut Plan<'_>| plan.get(PERSISTENTVOLUMES, "", known).is_some_and(|it| is_bound(&it));
        if !is_bound(volume) || (known != meta::name(volume) && is_taken(plan)) {
            return false;
        }
        spec["claimRef"] = json!(ClaimRef::deserialize(&volume["spec"]["claimRef"]).unwrap_or_default());
    }
    plan.patch(LOCAL_VOLUMES, local, json!({"spec": spec}))
}
