//! Replaces the LocalVolume behind a bound claim, to move the data to another node or to restore a backup.
//!
//! `cortenctl volumes` starts this by creating a new LocalVolume whose `spec.replaces` names the old one. The steps
//! are:
//!
//! 1. The old volume is sealed, so that no further pod can use it.
//! 2. For a move, the old volume's node takes a final backup, which becomes the source of the new volume.
//! 3. Once the new volume has its data, the future PersistentVolume is saved in an annotation of the new volume.
//! 4. The PersistentVolume is deleted, and created again from that annotation under the same name. This is necessary
//!    because neither a claim's volume name nor a PersistentVolume's source can change. The claim is Lost for a moment.
//!
//! The replacement can be aborted before step 3. After that step, any leader can finish it from the annotation.
//!
//! All functions are pure: they record writes in a [`Plan`], whose methods return true if they have added a write.
//! They add no write if the object already has the wanted state.

use std::sync::Arc;

use api_types::{Meta as _, Object as _};
use apimachinery::meta;
use serde_json::{Value, json};
use storage_api::{LocalVolume, Source};

use super::dependencies::ObjectKey;
use super::indexes;
use super::kinds::{Claim, PersistentVolume, format_bytes};
use super::persistent_volumes::set_local_source;
use super::plan::{Plan, Write};
use super::provision::PROVISIONING_FAILED;
use crate::resources::event_subject;

/// The annotation of the new LocalVolume that holds the future PersistentVolume, in JSON.
const SUCCESSOR: &str = "storage.corten.dev/persistent-volume";

/// Takes the next step for the LocalVolume `new`, which is to replace the one called `old_name`.
pub fn reconcile(plan: &mut Plan<'_>, new: &LocalVolume, old_name: &str) {
    let old = plan.get::<LocalVolume>("", old_name);
    if let Some(successor) = new.metadata.annotation(SUCCESSOR).and_then(|text| serde_json::from_str(text).ok()) {
        return recreate_persistent_volume(plan, new, old.as_deref(), successor);
    }
    let Some(old) = old else { return abort(plan, new) };
    let volume = plan.get::<PersistentVolume>("", old.spec.persistent_volume_name.as_deref().unwrap_or_default());
    let Some(volume) = volume.filter(|volume| volume.is_backed_by(old_name) && !volume.is_unclaimed()) else {
        return abort(plan, new);
    };
    // A restore has its source from the start. A move gets its source in step 2.
    let has_source = new.spec.source.is_some();
    // If the old volume was unsealed after its final backup, pods may have written data that the backup lacks.
    let is_backup_outdated = has_source && is_move(&old, new) && !old.spec.sealed;
    // A move cannot start while another replacement of the same volume has already sealed it. The seal is another's if
    // `new` is not the only successor, and the old volume's backup request does not name `new`.
    let is_preceded_by_another =
        successors(plan, old_name).len() > 1 && !has_source && old.spec.sealed && !is_move(&old, new);
    if new.metadata.is_terminating() || is_backup_outdated || is_preceded_by_another {
        return abort(plan, new);
    }
    if !has_source {
        return take_final_backup(plan, &old, new);
    }
    // A restore has not sealed the old volume yet. Continue only once the seal has been written.
    if plan.patch(&*old, json!({"spec": {"sealed": true}})) {
        return;
    }
    if new.status.created.is_some() && new.status.problem.is_none() {
        plan.writes.push(Write::SaveSuccessor(Successor::new(&volume, new)));
    }
}

/// Lists the LocalVolumes that are about to replace the one with this name.
pub fn successors(plan: &mut Plan<'_>, name: &str) -> Vec<Arc<LocalVolume>> {
    plan.by_index("", &indexes::successors_of(name))
}

/// Returns true if a final backup of `old` has been requested for `new`. It is false for a restore of an earlier
/// backup, and also for a move that has not made that request yet.
fn is_move(old: &LocalVolume, new: &LocalVolume) -> bool {
    old.spec.backup_request.as_deref() == Some(new.name())
}

/// Seals the old volume and requests a backup of it. Once that is complete, makes it the source of the new volume.
fn take_final_backup(plan: &mut Plan<'_>, old: &LocalVolume, new: &LocalVolume) {
    plan.patch(old, json!({"spec": {"sealed": true, "backupRequest": new.name()}}));
    if old.status.backup.request.as_deref() == Some(new.name())
        && let Some(backup) = &old.status.backup.last
    {
        let bytes = new.spec.bytes.max(old.status.bytes);
        plan.patch(new, json!({"spec": {"source": Source::Backup(backup.clone()), "bytes": bytes}}));
    }
}

/// Deletes the new volume, and then clears `spec.replaces` so that it is erased like any other deleted volume.
fn abort(plan: &mut Plan<'_>, new: &LocalVolume) {
    if !plan.delete(new) {
        plan.patch(new, json!({"spec": {"replaces": null, "erase": true}}));
    }
}

/// The write of step 3. The future PersistentVolume must keep all fields of the present one, but the cache has only a
/// few. The executor therefore fetches the whole object, and passes it to [`Successor::patch`].
#[derive(Debug)]
pub struct Successor {
    pub persistent_volume: ObjectKey,
    persistent_volume_version: String,
    /// The new LocalVolume, which the remaining fields describe.
    pub local_volume: ObjectKey,
    local_volume_version: String,
    node: String,
    bytes: u64,
}

impl Successor {
    fn new(volume: &PersistentVolume, new: &LocalVolume) -> Self {
        Successor {
            persistent_volume: ObjectKey::of(volume),
            persistent_volume_version: volume.resource_version().to_owned(),
            local_volume: ObjectKey::of(new),
            local_volume_version: new.resource_version().to_owned(),
            node: new.spec.node_name.clone(),
            bytes: new.spec.bytes,
        }
    }

    /// Returns the patch of the new LocalVolume, or `None` if the PersistentVolume has changed since the decision.
    pub fn patch(&self, volume: &Value) -> Option<Value> {
        if meta::resource_version(volume) != self.persistent_volume_version {
            return None;
        }
        let mut successor = json!({"spec": volume["spec"]});
        for field in ["name", "labels", "annotations", "finalizers"] {
            successor["metadata"][field] = volume["metadata"][field].clone();
        }
        successor["spec"]["capacity"]["storage"] = format_bytes(self.bytes).into();
        set_local_source(&mut successor, &self.local_volume.name, &self.node);
        let annotations = json!({SUCCESSOR: successor.to_string()});
        Some(json!({"metadata": {"resourceVersion": self.local_volume_version, "annotations": annotations}}))
    }
}

/// Takes the next part of step 4. `successor` is the saved PersistentVolume.
///
/// Successive calls delete the old PersistentVolume, create `successor`, and finally clear the annotation and
/// `spec.replaces` of the new volume.
fn recreate_persistent_volume(plan: &mut Plan<'_>, new: &LocalVolume, old: Option<&LocalVolume>, successor: Value) {
    let Some(volume) = plan.get::<PersistentVolume>("", meta::name(&successor)) else {
        plan.warn_on_failure(new.identity(), PROVISIONING_FAILED);
        plan.create::<PersistentVolume>(successor);
        return;
    };
    if volume.local_volume_name() == new.spec.replaces.as_deref() {
        // This is still the old PersistentVolume. Delete it before removing its finalizers, because the protection
        // controller would otherwise put its finalizer back.
        if !plan.delete(&*volume) {
            plan.patch(&*volume, json!({"metadata": {"finalizers": null}}));
        }
        return;
    }
    let is_replaced = volume.is_backed_by(new.name());
    // After a restore, the old volume is kept unless it is lost, because it may hold newer data than the backup.
    if is_replaced
        && let Some(old) = old
        && (is_move(old, new) || old.is_lost())
    {
        plan.delete(old);
    }
    let spec = json!({"replaces": null, "persistentVolumeName": volume.name()});
    plan.patch(new, json!({"metadata": {"annotations": {SUCCESSOR: null}}, "spec": spec}));
    if is_replaced && let Some(Source::Backup(backup)) = &new.spec.source {
        let message = format!("The volume is now on node {}, with the data of {}", new.spec.node_name, backup.time);
        plan.inform(event_subject(Claim::RESOURCE, &new.spec.claim_ref), "VolumeReplaced", message);
    }
}
