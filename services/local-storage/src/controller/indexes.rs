//! The indexes of the controller's caches, which keep the work for one object independent of the size of the cluster.
//!
//! Each public function at the top builds the index key for one kind of lookup. The `keys_of_*` functions list the keys
//! under which an object is indexed.

use api_types::{Meta as _, Object as _};
use storage_api::{BackupId, Kind, LocalData, LocalVolume, RESTORE_ANNOTATION, Source};

use super::kinds::{Claim, UnscheduledPod, VolumeSnapshot};

/// Finds the LocalVolumes or LocalSnapshots of a namespace on a node, so that their number can be limited.
pub fn of_namespace_on_node(node: &str, namespace: &str) -> String {
    format!("budget/{node}/{namespace}")
}

/// Finds the LocalVolumes or LocalSnapshots on a node.
pub fn on_node(node: &str) -> String {
    format!("node/{node}")
}

/// Finds the unbound, *recovered* LocalVolumes that hold the data of a claim of this name. A recovered LocalVolume was
/// created for data that was already on a node's disk.
pub fn awaiting_claim(namespace: &str, claim: &str) -> String {
    format!("awaiting/{namespace}/{claim}")
}

/// Finds the LocalVolumes or LocalSnapshots that are still being copied from this source.
pub fn unfinished_copies_of(kind: Kind, source: &str) -> String {
    format!("copies/{}/{source}", kind.plural())
}

/// Finds the LocalVolumes that are about to replace `local_volume`.
pub fn successors_of(local_volume: &str) -> String {
    format!("successors/{local_volume}")
}

/// Finds the PersistentVolumes whose source is `local_volume`.
pub fn backed_by(local_volume: &str) -> String {
    format!("handle/{local_volume}")
}

/// Finds the claims and LocalVolumes that wait for a backup of `local_volume`, which serves a claim in `namespace`.
pub fn restores_from(namespace: &str, local_volume: &str) -> String {
    format!("backups/{namespace}/{local_volume}")
}

/// Finds the claims whose volumes are being provisioned from this VolumeSnapshot.
pub fn claims_restoring_from(snapshot: &VolumeSnapshot) -> String {
    restoring_claims_key(snapshot.namespace(), snapshot.name())
}

/// Finds the VolumeSnapshots that are still being taken of this claim.
pub fn unfinished_snapshots_of(claim: &Claim) -> String {
    unfinished_snapshots_key(claim.namespace(), claim.name())
}

/// Finds the claims of a namespace, bound or not, whose data source is a claim or a VolumeSnapshot.
pub fn copies_in(namespace: &str) -> String {
    format!("copies-in/{namespace}")
}

/// Finds the unscheduled pods that use a claim.
pub fn pods_using(namespace: &str, claim: &str) -> String {
    format!("pods/{namespace}/{claim}")
}

fn restoring_claims_key(namespace: &str, snapshot: &str) -> String {
    format!("restores/{namespace}/{snapshot}")
}

fn unfinished_snapshots_key(namespace: &str, claim: &str) -> String {
    format!("snapshots/{namespace}/{claim}")
}

/// Returns the backup from which an unbound claim is to be filled. A tenant can write any backup into the annotation,
/// so a backup from another namespace is ignored.
pub fn backup_awaited_by_claim(claim: &Claim) -> Option<BackupId> {
    if !claim.spec.volume_name.is_empty() || claim.metadata.is_terminating() {
        return None;
    }
    let backup: BackupId = claim.metadata.annotation(RESTORE_ANNOTATION)?.parse().ok()?;
    if backup.namespace == claim.namespace() { Some(backup) } else { None }
}

/// Returns the backup from which a volume is being filled.
pub fn backup_awaited_by_data(local: &impl LocalData) -> Option<&BackupId> {
    match &local.spec().source {
        Some(Source::Backup(backup)) if local.status().created.is_none() && !local.spec().erase => Some(backup),
        _ => None,
    }
}

pub fn keys_of_local_data(local: &impl LocalData) -> Vec<String> {
    let spec = local.spec();
    let mut keys = vec![on_node(&spec.node_name), of_namespace_on_node(&spec.node_name, &spec.claim_ref.namespace)];
    if local.status().created.is_none() && !local.metadata().is_terminating() {
        match &spec.source {
            Some(Source::Volume(name)) => keys.push(unfinished_copies_of(Kind::Volume, name)),
            Some(Source::Snapshot(name)) => keys.push(unfinished_copies_of(Kind::Snapshot, name)),
            Some(Source::Backup(_)) | None => {}
        }
    }
    if let Some(backup) = backup_awaited_by_data(local) {
        keys.push(restores_from(&backup.namespace, &backup.volume));
    }
    if let Some(replaced) = &spec.replaces {
        keys.push(successors_of(replaced));
    }
    keys
}

pub fn keys_of_local_volume(local: &LocalVolume) -> Vec<String> {
    let mut keys = keys_of_local_data(local);
    if local.awaits_claim() {
        keys.push(awaiting_claim(&local.spec.claim_ref.namespace, &local.spec.claim_ref.name));
    }
    keys
}

pub fn keys_of_claim(claim: &Claim) -> Vec<String> {
    // A claim cannot have both a backup and a data source.
    if let Some(backup) = backup_awaited_by_claim(claim) {
        return vec![restores_from(&backup.namespace, &backup.volume)];
    }
    let is_being_provisioned = claim.selected_node().is_some() && claim.spec.volume_name.is_empty();
    let Some(source) = claim.copy_source() else { return Vec::new() };
    let mut keys = vec![copies_in(claim.namespace())];
    if is_being_provisioned && source.kind == VolumeSnapshot::RESOURCE.kind {
        keys.push(restoring_claims_key(claim.namespace(), &source.name));
    }
    keys
}

pub fn keys_of_pod(pod: &UnscheduledPod) -> Vec<String> {
    pod.claim_names().iter().map(|claim| pods_using(pod.namespace(), claim)).collect()
}

pub fn keys_of_snapshot(snapshot: &VolumeSnapshot) -> Vec<String> {
    if snapshot.metadata.is_terminating() || snapshot.status.ready_to_use || snapshot.status.error.is_some() {
        return Vec::new();
    }
    vec![unfinished_snapshots_key(snapshot.namespace(), &snapshot.spec.source.persistent_volume_claim_name)]
}
