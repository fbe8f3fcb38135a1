//! Gives each VolumeSnapshotContent of our driver a LocalSnapshot on the node of its volume. Pure.

use apimachinery::meta;
use apimachinery::tree::str_at;
use jiff::Timestamp;
use serde::Deserialize as _;
use serde_json::{Value, json};
use storage_api::{ClaimRef, DRIVER, FINALIZER, Format, Source, Spec};

use super::{BEING_DELETED, CONTENT_FINALIZER, fail};
use crate::controller::plan::{Plan, is_deleted};
use crate::controller::provision::is_within_budget;
use crate::controller::request::parameters;
use crate::resources::{self, CONTENTS, LOCAL_SNAPSHOTS, LOCAL_VOLUMES, NODES, SNAPSHOT_CLASSES, SNAPSHOTS};

pub fn content(plan: &mut Plan<'_>, content: &Value) -> Option<()> {
    (content["spec"]["driver"] == DRIVER).then_some(())?;
    let owner = ClaimRef::deserialize(&content["spec"]["volumeSnapshotRef"]).ok()?;
    let given = content["spec"]["source"]["snapshotHandle"].as_str();
    let name = given.map_or_else(|| format!("snapshot-{}", owner.uid), str::to_owned);
    let local = plan.get(LOCAL_SNAPSHOTS, "", &name);
    let snapshot = plan.get(SNAPSHOTS, &owner.namespace, &owner.name);
    let is_wanted = snapshot.is_some_and(|snapshot| meta::uid(&snapshot) == owner.uid);
    if is_deleted(content) && (!is_wanted || meta::annotation(content, BEING_DELETED).is_some()) {
        return delete(plan, content, local.as_deref());
    }
    // A tenant can remove the finalizers of its snapshot.
    if !is_wanted && given.is_none() && content["spec"]["deletionPolicy"] == "Delete" {
        return plan.delete(CONTENTS, content).then_some(());
    }
    let message = match local {
        Some(local) => follow(plan, content, &local)?,
        None if given.is_some() || content["status"]["snapshotHandle"].is_string() => {
            format!("LocalSnapshot {name} does not exist")
        }
        None => create(plan, content, &name, owner)?,
    };
    fail(plan, CONTENTS, content, &message);
    None
}

/// Returns the reason that the snapshot cannot be used, if there is one.
fn follow(plan: &mut Plan<'_>, content: &Value, local: &Value) -> Option<String> {
    let status = resources::status(local)?;
    let node = str_at(local, &["spec", "nodeName"]);
    if let Some(problem) = status.problem {
        return Some(format!("node {node}: {}", problem.message));
    }
    if status.created.is_none() && plan.get(NODES, "", node).is_none() {
        return Some(format!("node {node} has left the cluster"));
    }
    let created = status.created?.parse::<Timestamp>().ok()?;
    let ready = json!({
        "snapshotHandle": meta::name(local),
        "creationTime": i64::try_from(created.as_nanosecond()).ok(),
        "restoreSize": status.bytes,
        "readyToUse": true,
        "error": null,
    });
    plan.patch_status(CONTENTS, content, ready);
    None
}

/// Returns the reason that it cannot be made, if there is one.
fn create(plan: &mut Plan<'_>, content: &Value, name: &str, owner: ClaimRef) -> Option<String> {
    let class = plan.get(SNAPSHOT_CLASSES, "", str_at(content, &["spec", "volumeSnapshotClassName"]));
    if let Some((class, (parameter, _))) = class.as_ref().and_then(|class| Some((class, parameters(class).next()?))) {
        return Some(format!(
            "VolumeSnapshotClass {}: parameters[{parameter}]: is unknown; remove it",
            meta::name(class)
        ));
    }
    let handle = str_at(content, &["spec", "source", "volumeHandle"]);
    let volume = plan.get(LOCAL_VOLUMES, "", handle).and_then(|volume| resources::spec(&volume));
    let Some(Spec { node_name, layout, bytes, .. }) = volume else {
        return Some(format!("LocalVolume {handle} does not exist"));
    };
    if layout.format == Format::Directory {
        return Some(
            "spec.source: the claim has a directory, which can have no snapshot; use a class of images".into(),
        );
    }
    if is_within_budget(plan, &resources::referent(SNAPSHOTS, &owner), &node_name) {
        let source = Some(Source::Volume(handle.to_owned()));
        let spec = Spec { node_name, claim_ref: owner, layout, bytes, source, ..Spec::default() };
        plan.create(LOCAL_SNAPSHOTS, json!({"metadata": {"name": name, "finalizers": [FINALIZER]}, "spec": spec}));
    }
    None
}

fn delete(plan: &mut Plan<'_>, content: &Value, local: Option<&Value>) -> Option<()> {
    if let Some(local) = local.filter(|_| content["spec"]["deletionPolicy"] == "Delete") {
        // A node that is gone finds the order if it returns.
        if plan.delete(LOCAL_SNAPSHOTS, local) || plan.get(NODES, "", str_at(local, &["spec", "nodeName"])).is_some() {
            return None;
        }
    }
    plan.finalize(CONTENTS, content, &[CONTENT_FINALIZER], false).then_some(())
}
