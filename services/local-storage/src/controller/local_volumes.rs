//! The life of LocalVolumes and LocalSnapshots once they exist: backups, Events about their loss, and the order to
//! erase them. Pure.

use std::time::Duration;

use apimachinery::meta;
use serde_json::{Value, json};
use storage_api::{BACKUP_LABEL, FINALIZER, Format, Kind, Reason, Spec, Status};

use super::persistent_volumes::{self, is_unclaimed};
use super::plan::{Plan, is_deleted};
use super::provision;
use super::replace;
use super::request::{self, handle};
use crate::resources::{self, CLAIMS, LOCAL_SNAPSHOTS, LOCAL_VOLUMES, NODES, PERSISTENTVOLUMES};

/// The time for which the order to erase waits for a Node that is gone.
const ORDER_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

pub fn volume(plan: &mut Plan<'_>, local: &Value) -> Option<()> {
    let spec = resources::spec(local)?;
    let status = resources::status(local)?;
    if plan.finalize(LOCAL_VOLUMES, local, &[FINALIZER], true) {
        return None;
    }
    if let Some(old) = &spec.replaces {
        return replace::volume(plan, local, &spec, &status, old);
    }
    if spec.persistent_volume_name.is_none() && !is_deleted(local) {
        return provision::pending(plan, local, &spec, &status);
    }
    let name = spec.persistent_volume_name.clone().unwrap_or_else(|| persistent_volumes::name(&spec.claim_ref.uid));
    let volume = plan.get(PERSISTENTVOLUMES, "", &name);
    let volume = volume.filter(|volume| handle(volume) == Some(meta::name(local)));
    let is_claimed = volume.as_ref().is_some_and(|volume| !is_unclaimed(volume));
    let claim = plan.get(CLAIMS, &spec.claim_ref.namespace, &spec.claim_ref.name);
    let claim = claim.filter(|claim| is_claimed && request::volume_name(claim) == name);
    if is_deleted(local) {
        if !is_claimed && volume.is_none_or(|volume| volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete") {
            return erase(plan, Kind::Volume, local, &spec, &status);
        }
        plan.warn(local, "VolumeInUse", format!("is erased only together with PersistentVolume {name}"));
    }
    let is_chosen = claim.as_ref().is_some_and(|claim| meta::label(claim, BACKUP_LABEL) == Some("true"));
    let is_sealed = spec.sealed && !replace::successors(plan, meta::name(local)).is_empty();
    plan.patch(LOCAL_VOLUMES, local, json!({"spec": {"scheduledBackups": is_chosen, "sealed": is_sealed}}));
    let claim = claim?;
    let node = plan.get(NODES, "", &spec.node_name);
    let (reason, what) = trouble(node.as_deref(), &spec, &status)?;
    plan.warn(&claim, reason, format!("{what}. {}", way_out(&spec, &status)));
    None
}

pub fn snapshot(plan: &mut Plan<'_>, local: &Value) -> Option<()> {
    is_deleted(local).then_some(())?;
    erase(plan, Kind::Snapshot, local, &resources::spec(local)?, &resources::status(local)?)
}

fn erase(plan: &mut Plan<'_>, kind: Kind, local: &Value, spec: &Spec, status: &Status) -> Option<()> {
    let resource = resources::local(kind);
    let source = (if kind == Kind::Volume { "volume" } else { "snapshot" }, meta::name(local));
    let is_copying = |copy: &Value| {
        copy["spec"]["source"][source.0] == source.1 && copy["status"]["created"].is_null() && !is_deleted(copy)
    };
    if let Some(copy) = [LOCAL_VOLUMES, LOCAL_SNAPSHOTS].map(|of| plan.find(of, source, is_copying)).concat().first() {
        let (name, claim) = (meta::name(copy), &copy["spec"]["claimRef"]["name"]);
        plan.warn(local, "VolumeInUse", format!("is erased once {name} is copied from it, or {claim} is deleted"));
        return None;
    }
    if plan.patch(resource, local, json!({"spec": {"erase": true}})) {
        return None;
    }
    let is_gone = plan.get(NODES, "", &spec.node_name).is_none();
    if status.erased || (is_gone && plan.is_older(meta::deletion_timestamp(local)?, ORDER_LIFETIME)) {
        plan.finalize(resource, local, &[FINALIZER], false);
    } else if let Some(problem) = &status.problem {
        plan.warn(local, "VolumeFailedDelete", problem.message.clone());
    }
    None
}

/// Returns the reason and the first sentence of an Event, if no pod can have the volume.
fn trouble(node: Option<&Value>, spec: &Spec, status: &Status) -> Option<(&'static str, String)> {
    let name = &spec.node_name;
    let is_silent = |node| meta::condition(node, "Ready").is_some_and(|ready| ready["status"] == "Unknown");
    let unreachable = |what: &str| Some(("VolumeUnreachable", format!("The volume is on node {name}, {what}")));
    match (node, &status.problem) {
        (_, Some(problem)) if problem.reason == Reason::Lost => {
            Some(("VolumeLost", format!("Node {name} no longer has the volume: {}", problem.message)))
        }
        (None, _) => unreachable("which has left the cluster"),
        (Some(node), _) if is_silent(node) => unreachable("which does not respond; it is back when the node is"),
        // Any other problem is that of a resize.
        (_, Some(problem)) if status.bytes >= spec.bytes => unreachable(&format!("which reports: {}", problem.message)),
        _ => None,
    }
}

fn way_out(spec: &Spec, status: &Status) -> String {
    let claim = format!("{}/{}", spec.claim_ref.namespace, spec.claim_ref.name);
    let start_over = "delete the claim and its pod to start with an empty volume";
    match &status.backup.last {
        Some(backup) => format!(
            "To go on from the backup of {}, run: cortenctl volumes restore {claim} --to NODE. Or {start_over}",
            backup.time
        ),
        None if spec.layout.format == Format::Directory => format!("If it stays away, {start_over}"),
        None => {
            format!("This volume has no backup; cortenctl volumes backups {claim} lists older ones. Or {start_over}")
        }
    }
}
