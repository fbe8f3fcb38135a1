//! Puts another LocalVolume behind a bound claim, to move its volume or to restore it. Pure.
//!
//! Neither a claim's volume nor a volume's node can change. So the PersistentVolume is deleted and made again under its
//! name, and the claim is Lost for a moment. A copy of it on the new LocalVolume carries that over a crash.

use std::sync::Arc;

use apimachinery::meta;
use serde_json::{Value, json};
use storage_api::{Reason, Source, Spec, Status};

use super::persistent_volumes::{is_unclaimed, point_at};
use super::plan::{Plan, is_deleted};
use super::request::{format_bytes, handle};
use crate::resources::{self, CLAIMS, LOCAL_VOLUMES, PERSISTENTVOLUMES};

/// The PersistentVolume to be, in JSON. Once it is set, there is no way back.
const SUCCESSOR: &str = "storage.corten.dev/persistent-volume";

pub fn volume(plan: &mut Plan<'_>, new: &Value, spec: &Spec, status: &Status, old_name: &str) -> Option<()> {
    let old = plan.get(LOCAL_VOLUMES, "", old_name);
    if let Some(successor) = meta::annotation(new, SUCCESSOR).and_then(|text| serde_json::from_str(text).ok()) {
        return switch(plan, new, spec, old.as_deref(), successor);
    }
    let name = old.as_ref().and_then(|old| old["spec"]["persistentVolumeName"].as_str());
    let volume = plan.get(PERSISTENTVOLUMES, "", name.unwrap_or_default());
    let volume = volume.filter(|volume| handle(volume) == Some(old_name) && !is_unclaimed(volume));
    let has_rival = successors(plan, old_name).len() > 1;
    let (Some(old), Some(volume)) = (old, volume) else { return abort(plan, new) };
    // A seal that was broken meanwhile would make the last backup miss writes.
    let is_broken = spec.source.is_some() && is_move(&old, new) && old["spec"]["sealed"] != true;
    if is_deleted(new) || is_broken {
        return abort(plan, new);
    }
    if has_rival && spec.source.is_none() && old["spec"]["sealed"] == true && !is_move(&old, new) {
        return abort(plan, new);
    }
    if spec.source.is_none() {
        plan.patch(LOCAL_VOLUMES, &old, json!({"spec": {"sealed": true, "backupRequest": meta::name(new)}}));
        let backup = resources::status(&old)?.backup;
        let last = backup.last.filter(|_| backup.request.as_deref() == Some(meta::name(new)))?;
        let bytes = spec.bytes.max(resources::status(&old)?.bytes);
        plan.patch(LOCAL_VOLUMES, new, json!({"spec": {"source": Source::Backup(last), "bytes": bytes}}));
    } else if !plan.patch(LOCAL_VOLUMES, &old, json!({"spec": {"sealed": true}}))
        && status.created.is_some()
        && status.problem.is_none()
    {
        let successor = successor(&volume, meta::name(new), spec).to_string();
        plan.patch(LOCAL_VOLUMES, new, json!({"metadata": {"annotations": {SUCCESSOR: successor}}}));
    }
    None
}

/// Lists the LocalVolumes that are to take the place of this one.
pub fn successors(plan: &mut Plan<'_>, old: &str) -> Vec<Arc<Value>> {
    plan.find(LOCAL_VOLUMES, ("replaces", old), |other| other["spec"]["replaces"] == old)
}

/// Returns true if the new volume gets a last backup of the old one.
fn is_move(old: &Value, new: &Value) -> bool {
    old["spec"]["backupRequest"] == meta::name(new)
}

/// Makes the new volume one that is deleted like any other.
fn abort(plan: &mut Plan<'_>, new: &Value) -> Option<()> {
    if !plan.delete(LOCAL_VOLUMES, new) {
        plan.patch(LOCAL_VOLUMES, new, json!({"spec": {"replaces": null, "erase": true}}));
    }
    None
}

fn successor(volume: &Value, local: &str, spec: &Spec) -> Value {
    let kept = ["name", "labels", "annotations", "finalizers"].map(|field| (field, volume["metadata"][field].clone()));
    let mut successor = json!({"metadata": Value::from_iter(kept), "spec": volume["spec"]});
    successor["spec"]["capacity"]["storage"] = format_bytes(spec.bytes).into();
    point_at(&mut successor, local, &spec.node_name);
    successor
}

fn switch(plan: &mut Plan<'_>, new: &Value, spec: &Spec, old: Option<&Value>, successor: Value) -> Option<()> {
    let name = meta::name(&successor).to_owned();
    let Some(volume) = plan.get(PERSISTENTVOLUMES, "", &name) else {
        plan.warn_on_failure(new, "ProvisioningFailed");
        plan.create(PERSISTENTVOLUMES, successor);
        return None;
    };
    if handle(&volume) == spec.replaces.as_deref() {
        // In the other order, the protection controller would put its finalizer back.
        if !plan.delete(PERSISTENTVOLUMES, &volume) {
            plan.patch(PERSISTENTVOLUMES, &volume, json!({"metadata": {"finalizers": null}}));
        }
        return None;
    }
    let is_ours = handle(&volume) == Some(meta::name(new));
    // After a restore, the old volume may have newer data than the backup.
    let is_lost = |old| resources::status(old).and_then(|it| it.problem).is_some_and(|it| it.reason == Reason::Lost);
    if let Some(old) = old.filter(|old| is_ours && (is_move(old, new) || is_lost(old))) {
        plan.delete(LOCAL_VOLUMES, old);
    }
    let done = json!({"replaces": null, "persistentVolumeName": name});
    plan.patch(LOCAL_VOLUMES, new, json!({"metadata": {"annotations": {SUCCESSOR: null}}, "spec": done}));
    if let (true, Some(Source::Backup(backup))) = (is_ours, &spec.source) {
        let message = format!("The volume is now on node {}, with the data of {}", spec.node_name, backup.time);
        plan.note(&resources::referent(CLAIMS, &spec.claim_ref), "VolumeReplaced", message);
    }
    None
}
