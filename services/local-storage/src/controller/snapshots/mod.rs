//! VolumeSnapshots. This module binds them to their contents for every driver, with the names, finalizers and
//! annotations of upstream's snapshot-controller; [`content`] does the work of our driver's csi-snapshotter. Pure.

mod content;

use std::sync::Arc;
use std::time::Duration;

use apimachinery::tree::str_at;
use apimachinery::{meta, time};
use client::Resource;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::{Plan, is_deleted};
use super::request::{self, format_bytes};
use crate::resources::{CLAIMS, CONTENTS, LEASES, SNAPSHOT_CLASSES, SNAPSHOTS};
pub use content::content;

/// While this Lease in kube-system is renewed, upstream's controller runs, and the binding is left to it.
pub const UPSTREAM_LEASE: &str = "snapshot-controller-leader";
pub const IS_DEFAULT: &str = "snapshot.storage.kubernetes.io/is-default-class";
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
const SNAPSHOT_FINALIZERS: [&str; 2] = [
    "snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection",
    "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection",
];
const CONTENT_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
const CLAIM_FINALIZER: &str = "snapshot.storage.kubernetes.io/pvc-as-source-protection";

/// The reason of an Event, and its message.
type Failure = (&'static str, String);

fn is_ours_to_bind(plan: &mut Plan<'_>) -> bool {
    let is_expired = |plan: &mut Plan<'_>, lease: &Value| {
        plan.is_older(str_at(lease, &["spec", "renewTime"]), Duration::from_secs(60))
    };
    plan.binds_snapshots && plan.scan(LEASES, None).iter().all(|lease| is_expired(plan, lease))
}

pub fn bind(plan: &mut Plan<'_>, snapshot: &Value) -> Option<()> {
    is_ours_to_bind(plan).then_some(())?;
    let given = snapshot["spec"]["source"]["volumeSnapshotContentName"].as_str();
    let name = given.map_or_else(|| format!("snapcontent-{}", meta::uid(snapshot)), str::to_owned);
    let content = plan.get(CONTENTS, "", &name);
    if is_deleted(snapshot) {
        return delete(plan, snapshot, content.filter(|content| is_bound_to(content, snapshot)));
    }
    if plan.finalize(SNAPSHOTS, snapshot, &SNAPSHOT_FINALIZERS, true) {
        return None;
    }
    let outcome = match content {
        Some(content) => follow(plan, snapshot, &content),
        // A second one would have the data of another time.
        None if given.is_some() || snapshot["status"]["boundVolumeSnapshotContentName"].is_string() => {
            Err(("SnapshotContentMissing", format!("VolumeSnapshotContent {name} is missing")))
        }
        None => create_content(plan, snapshot, &name),
    };
    let (reason, message) = outcome.err()?;
    fail(plan, SNAPSHOTS, snapshot, &message);
    plan.warn(snapshot, reason, message);
    None
}

fn is_bound_to(content: &Value, snapshot: &Value) -> bool {
    content["spec"]["volumeSnapshotRef"]["uid"] == meta::uid(snapshot)
}

/// Puts an error into the status of a snapshot or content, with the time at which it was first seen.
fn fail(plan: &mut Plan<'_>, resource: Resource<'static>, object: &Value, message: &str) {
    if object["status"]["error"]["message"] != message {
        let error = json!({"message": message, "time": time::rfc3339(plan.now)});
        plan.patch_status(resource, object, json!({"readyToUse": false, "error": error}));
    }
}

fn follow(plan: &mut Plan<'_>, snapshot: &Value, content: &Value) -> Result<(), Failure> {
    let name = meta::name(content);
    let owner = &content["spec"]["volumeSnapshotRef"];
    let is_named = owner["namespace"] == meta::namespace(snapshot) && owner["name"] == meta::name(snapshot);
    if !is_named || !(is_bound_to(content, snapshot) || str_at(owner, &["uid"]).is_empty()) {
        let field = "spec.source.volumeSnapshotContentName";
        return Err((
            "SnapshotContentMisbound",
            format!("{field}: the volumeSnapshotRef of {name} names another snapshot"),
        ));
    }
    if plan.patch(CONTENTS, content, json!({"spec": {"volumeSnapshotRef": {"uid": meta::uid(snapshot)}}}))
        || plan.finalize(CONTENTS, content, &[CONTENT_FINALIZER], true)
    {
        return Ok(());
    }
    let status = &content["status"];
    let created = status["creationTime"].as_i64().and_then(|nanos| Timestamp::from_nanosecond(nanos.into()).ok());
    let is_ready = status["readyToUse"] == true;
    let mirrored = json!({
        "boundVolumeSnapshotContentName": name,
        "creationTime": created.map(time::rfc3339),
        "readyToUse": is_ready,
        "restoreSize": status["restoreSize"].as_u64().map(format_bytes),
        "error": status["error"],
    });
    let is_new = plan.patch_status(SNAPSHOTS, snapshot, mirrored);
    if let Some(message) = status["error"]["message"].as_str() {
        plan.warn(snapshot, "SnapshotContentCreationFailed", message.to_owned());
    } else if is_new && is_ready {
        plan.note(snapshot, "SnapshotReady", format!("Snapshot {} is ready to use.", meta::key(snapshot)));
    }
    Ok(())
}

fn create_content(plan: &mut Plan<'_>, snapshot: &Value, name: &str) -> Result<(), Failure> {
    let source = str_at(snapshot, &["spec", "source", "persistentVolumeClaimName"]);
    let invalid = |what: &str| {
        ("SnapshotContentCreationFailed", format!("spec.source.persistentVolumeClaimName: the claim {source} {what}"))
    };
    let claim = plan.get(CLAIMS, meta::namespace(snapshot), source).ok_or_else(|| invalid("does not exist"))?;
    let volume = request::bound_volume(plan, &claim).ok_or_else(|| invalid("is not bound; a pod must use it first"))?;
    let csi = volume["spec"].get("csi").ok_or_else(|| invalid("has no CSI volume, so it can have no snapshot"))?;
    let class = class(plan, snapshot, str_at(csi, &["driver"]))?;
    if is_deleted(&claim) && !meta::finalizers(&claim).contains(&CLAIM_FINALIZER) {
        return Err(invalid("is being deleted"));
    }
    if plan.patch(SNAPSHOTS, snapshot, json!({"spec": {"volumeSnapshotClassName": meta::name(&class)}})) {
        return Ok(());
    }
    plan.finalize(CLAIMS, &claim, &[CLAIM_FINALIZER], true);
    let mut reference = json!(request::claim_ref(snapshot));
    reference["apiVersion"] = SNAPSHOTS.api_version().into();
    reference["kind"] = SNAPSHOTS.kind.into();
    let annotations = secret_annotations(&class, snapshot, name);
    let content = json!({
        "metadata": {"name": name, "annotations": annotations, "finalizers": [CONTENT_FINALIZER]},
        "spec": {
            "volumeSnapshotRef": reference,
            "source": {"volumeHandle": csi["volumeHandle"]},
            "sourceVolumeMode": volume["spec"]["volumeMode"],
            "volumeSnapshotClassName": meta::name(&class),
            "deletionPolicy": class["deletionPolicy"],
            "driver": class["driver"],
        },
    });
    plan.warn_on_failure(snapshot, "SnapshotContentCreationFailed");
    plan.create(CONTENTS, content);
    Ok(())
}

fn class(plan: &mut Plan<'_>, snapshot: &Value, driver: &str) -> Result<Arc<Value>, Failure> {
    let name = snapshot["spec"]["volumeSnapshotClassName"].as_str();
    let mut classes = plan.list(SNAPSHOT_CLASSES);
    classes.retain(|class| class["driver"] == driver);
    classes
        .retain(|class| name.map_or(meta::annotation(class, IS_DEFAULT) == Some("true"), |n| meta::name(class) == n));
    let problem = match (&classes[..], name) {
        ([class], _) => return Ok(Arc::clone(class)),
        (_, Some(name)) => format!("the driver {driver} has no VolumeSnapshotClass {name}"),
        (all, None) => format!("is needed, because the driver {driver} has {} default classes", all.len()),
    };
    Err(("GetSnapshotClassFailed", format!("spec.volumeSnapshotClassName: {problem}; see kubectl get vsclass")))
}

/// Tells another driver's sidecar the Secret that its class names. A tenant's names never choose the namespace.
fn secret_annotations(class: &Value, snapshot: &Value, content: &str) -> Value {
    let expand = |part: &str| {
        let template = class["parameters"][format!("csi.storage.k8s.io/snapshotter-secret-{part}")].as_str()?;
        let mut text = template
            .replace("${volumesnapshotcontent.name}", content)
            .replace("${volumesnapshot.namespace}", meta::namespace(snapshot));
        if part == "name" {
            text = text.replace("${volumesnapshot.name}", meta::name(snapshot));
        }
        Some((format!("snapshot.storage.kubernetes.io/deletion-secret-{part}"), text))
    };
    Value::from_iter(["name", "namespace"].into_iter().filter_map(expand))
}

fn delete(plan: &mut Plan<'_>, snapshot: &Value, content: Option<Arc<Value>>) -> Option<()> {
    let is_restoring = |claim: &Value| {
        let source = &claim["spec"]["dataSource"];
        let is_named = source["kind"] == SNAPSHOTS.kind && source["name"] == meta::name(snapshot);
        let is_under_way = meta::annotation(claim, storage_api::SELECTED_NODE).is_some();
        is_named
            && is_under_way
            && meta::namespace(claim) == meta::namespace(snapshot)
            && request::volume_name(claim).is_empty()
    };
    if let Some(claim) = plan.find(CLAIMS, ("name", meta::name(snapshot)), is_restoring).first() {
        plan.warn(
            snapshot,
            "SnapshotDeletePending",
            format!("Snapshot is being used to restore {}", meta::name(claim)),
        );
        return None;
    }
    if let Some(content) = content {
        plan.patch(CONTENTS, &content, json!({"metadata": {"annotations": {BEING_DELETED: "yes"}}}));
        if content["spec"]["deletionPolicy"] == "Delete" {
            return plan.delete(CONTENTS, &content).then_some(());
        }
    }
    plan.finalize(SNAPSHOTS, snapshot, &SNAPSHOT_FINALIZERS, false).then_some(())
}

/// Lets a claim go once no snapshot of it is being taken. Returns true if that takes a write.
pub fn release_source(plan: &mut Plan<'_>, claim: &Value) -> bool {
    if !meta::finalizers(claim).contains(&CLAIM_FINALIZER) || !is_ours_to_bind(plan) {
        return false;
    }
    let namespace = meta::namespace(claim);
    let is_under_way = |snapshot: &Value| {
        let status = &snapshot["status"];
        snapshot["spec"]["source"]["persistentVolumeClaimName"] == meta::name(claim)
            && meta::namespace(snapshot) == namespace
            && !is_deleted(snapshot)
            && status["readyToUse"] != true
            && status["error"].is_null()
    };
    plan.find(SNAPSHOTS, ("persistentVolumeClaimName", meta::name(claim)), is_under_way).is_empty()
        && plan.finalize(CLAIMS, claim, &[CLAIM_FINALIZER], false)
}
