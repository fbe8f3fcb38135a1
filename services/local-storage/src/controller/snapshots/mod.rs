//! Binds VolumeSnapshots to VolumeSnapshotContents for every CSI driver, with the same names, finalizers and
//! annotations as upstream's snapshot-controller. [`content`] then takes the snapshots of the local driver. All
//! functions are pure: they record writes in a [`Plan`], whose methods return true if they have added a write.
//!
//! A *content* is a VolumeSnapshotContent, and a *claim* is a PersistentVolumeClaim. A function often returns early
//! after it has added a write, because the changed object triggers another reconciliation.

pub mod content;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_types::{Meta as _, Object};
use apimachinery::time;
use controller::Informer;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::json;

use super::kinds::{
    BEING_DELETED, Claim, Lease, SnapshotError, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent,
    format_bytes, object_reference,
};
use super::plan::Plan;
use super::{SnapshotController, indexes, request};

/// The Lease of upstream's snapshot-controller in kube-system. While it is being renewed, this module does nothing.
pub const UPSTREAM_LEASE: &str = "snapshot-controller-leader";
/// The time after its last renewal at which [`UPSTREAM_LEASE`] counts as abandoned.
const UPSTREAM_LEASE_TIMEOUT: Duration = Duration::from_secs(60);
const SNAPSHOT_FINALIZERS: [&str; 2] = [
    "snapshot.storage.kubernetes.io/volumesnapshot-as-source-protection",
    "snapshot.storage.kubernetes.io/volumesnapshot-bound-protection",
];
const CONTENT_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// Keeps a claim while a snapshot of it is being taken.
const CLAIM_FINALIZER: &str = "snapshot.storage.kubernetes.io/pvc-as-source-protection";
const CREATION_FAILED: &str = "SnapshotContentCreationFailed";

/// The reason that a VolumeSnapshot cannot be bound. It goes into the snapshot's status and into an Event.
struct BindError {
    reason: &'static str,
    message: String,
}

/// Returns true if this module is enabled, and upstream's snapshot-controller is not running.
fn is_responsible(plan: &mut Plan<'_>) -> bool {
    if plan.snapshot_controller == SnapshotController::Disabled {
        return false;
    }
    // The read is untracked (a change triggers no reconciliation), because each renewal of the Lease would otherwise
    // reconcile all snapshots.
    match plan.untracked::<Lease>().iter().flat_map(Informer::iter).next() {
        // The informer watches only `UPSTREAM_LEASE`, so this is that Lease.
        Some(lease) => plan.has_elapsed(UPSTREAM_LEASE_TIMEOUT, lease.spec.renew_time.parse().ok()),
        None => true,
    }
}

pub fn reconcile(plan: &mut Plan<'_>, snapshot: &VolumeSnapshot) {
    if !is_responsible(plan) {
        return;
    }
    let pre_provisioned = &snapshot.spec.source.volume_snapshot_content_name;
    let name = pre_provisioned.clone().unwrap_or_else(|| format!("snapcontent-{}", snapshot.uid()));
    let content = plan.get::<VolumeSnapshotContent>("", &name);
    if snapshot.metadata.is_terminating() {
        return finalize(plan, snapshot, content.as_deref().filter(|content| content.is_bound_to(snapshot)));
    }
    if plan.add_finalizers(snapshot, &SNAPSHOT_FINALIZERS) {
        return;
    }
    let outcome = match content {
        Some(content) => bind(plan, snapshot, &content),
        // A content that has vanished is not created again, because it would hold the data of a later time.
        None if pre_provisioned.is_some() || snapshot.status.bound_volume_snapshot_content_name.is_some() => {
            let message = format!("VolumeSnapshotContent {name} is missing");
            Err(BindError { reason: "SnapshotContentMissing", message })
        }
        None => create_content(plan, snapshot, &name),
    };
    if let Err(BindError { reason, message }) = outcome {
        set_error(plan, snapshot, snapshot.status.error.as_ref(), &message);
        plan.warn(snapshot.identity(), reason, message);
    }
}

/// Writes an error into the status of a snapshot or content. If `current` has the same message, nothing is written, so
/// the error keeps its time.
fn set_error(plan: &mut Plan<'_>, object: &(impl Object + Serialize), current: Option<&SnapshotError>, message: &str) {
    if current.and_then(|error| error.message.as_deref()) != Some(message) {
        let error = json!({"message": message, "time": time::rfc3339(plan.now)});
        plan.patch_status(object, json!({"readyToUse": false, "error": error}));
    }
}

/// Binds an existing content to the snapshot, and then copies the content's status to the snapshot.
fn bind(plan: &mut Plan<'_>, snapshot: &VolumeSnapshot, content: &VolumeSnapshotContent) -> Result<(), BindError> {
    let name = content.name();
    let reference = &content.spec.volume_snapshot_ref;
    let names_snapshot = reference.namespace == snapshot.namespace() && reference.name == snapshot.name();
    let is_bound_to_another = !reference.uid.is_empty() && !content.is_bound_to(snapshot);
    if !names_snapshot || is_bound_to_another {
        let field = "spec.source.volumeSnapshotContentName";
        let message = format!("{field}: the volumeSnapshotRef of {name} names another snapshot");
        return Err(BindError { reason: "SnapshotContentMisbound", message });
    }
    if plan.patch(content, json!({"spec": {"volumeSnapshotRef": {"uid": snapshot.uid()}}}))
        || plan.add_finalizers(content, &[CONTENT_FINALIZER])
    {
        return Ok(());
    }
    let status = &content.status;
    let created = status.creation_time.and_then(|nanoseconds| Timestamp::from_nanosecond(nanoseconds.into()).ok());
    let snapshot_status = json!({
        "boundVolumeSnapshotContentName": name,
        "creationTime": created.map(time::rfc3339),
        "readyToUse": status.ready_to_use,
        "restoreSize": status.restore_size.map(format_bytes),
        "error": status.error,
    });
    let has_changed = plan.patch_status(snapshot, snapshot_status);
    if let Some(message) = status.error.as_ref().and_then(|error| error.message.clone()) {
        plan.warn(snapshot.identity(), CREATION_FAILED, message);
    } else if has_changed && status.ready_to_use {
        let message = format!("Snapshot {}/{} is ready to use.", snapshot.namespace(), snapshot.name());
        plan.inform(snapshot.identity(), "SnapshotReady", message);
    }
    Ok(())
}

/// Creates the content that asks the CSI driver of the source claim for a snapshot.
fn create_content(plan: &mut Plan<'_>, snapshot: &VolumeSnapshot, name: &str) -> Result<(), BindError> {
    let source = &snapshot.spec.source.persistent_volume_claim_name;
    let invalid = |detail: &str| BindError {
        reason: CREATION_FAILED,
        message: format!("spec.source.persistentVolumeClaimName: the PVC {source} {detail}"),
    };
    let claim = plan.get::<Claim>(snapshot.namespace(), source).ok_or_else(|| invalid("does not exist"))?;
    let volume = request::bound_volume(plan, &claim).ok_or_else(|| invalid("is not bound; a pod must use it first"))?;
    let csi = volume.spec.csi.as_ref().ok_or_else(|| invalid("has no CSI volume, so it can have no snapshot"))?;
    let class = choose_class(plan, snapshot, &csi.driver)?;
    // No finalizer can be added to a claim that is being deleted, so nothing would keep the claim for the snapshot.
    if claim.metadata.is_terminating() && !claim.metadata.has_finalizer(CLAIM_FINALIZER) {
        return Err(invalid("is being deleted"));
    }
    if plan.patch(snapshot, json!({"spec": {"volumeSnapshotClassName": class.name()}})) {
        return Ok(());
    }
    plan.add_finalizers(&*claim, &[CLAIM_FINALIZER]);
    let annotations = secret_annotations(&class, snapshot, name);
    let content = json!({
        "metadata": {"name": name, "annotations": annotations, "finalizers": [CONTENT_FINALIZER]},
        "spec": {
            "volumeSnapshotRef": object_reference(snapshot),
            "source": {"volumeHandle": csi.volume_handle},
            "sourceVolumeMode": volume.spec.volume_mode,
            "volumeSnapshotClassName": class.name(),
            "deletionPolicy": class.deletion_policy,
            "driver": class.driver,
        },
    });
    // If a write of this plan fails, the snapshot gets a warning Event.
    plan.warn_on_failure(snapshot.identity(), CREATION_FAILED);
    plan.create::<VolumeSnapshotContent>(content);
    Ok(())
}

/// Returns the class that the snapshot names, or else the only default class of the driver.
fn choose_class(
    plan: &mut Plan<'_>,
    snapshot: &VolumeSnapshot,
    driver: &str,
) -> Result<Arc<VolumeSnapshotClass>, BindError> {
    let name = snapshot.spec.volume_snapshot_class_name.as_deref();
    let mut classes = plan.list::<VolumeSnapshotClass>();
    classes.retain(|class| class.driver == driver);
    match name {
        Some(name) => classes.retain(|class| class.name() == name),
        None => classes.retain(|class| class.metadata.annotation(VolumeSnapshotClass::IS_DEFAULT) == Some("true")),
    }
    if let [class] = classes.as_slice() {
        return Ok(Arc::clone(class));
    }
    let problem = match name {
        Some(name) => format!("the driver {driver} has no VolumeSnapshotClass {name}"),
        None => format!("is needed, because the driver {driver} has {} default VolumeSnapshotClasses", classes.len()),
    };
    let message = format!("spec.volumeSnapshotClassName: {problem}; see kubectl get vsclass");
    Err(BindError { reason: "GetSnapshotClassFailed", message })
}

/// Builds the annotations that tell another driver's sidecar which Secret it needs to delete the snapshot. The class
/// gives the Secret's name and namespace as templates with `${...}` placeholders.
fn secret_annotations(
    class: &VolumeSnapshotClass,
    snapshot: &VolumeSnapshot,
    content: &str,
) -> BTreeMap<String, String> {
    let mut annotations = BTreeMap::new();
    for field in ["name", "namespace"] {
        let parameter = format!("csi.storage.k8s.io/snapshotter-secret-{field}");
        let Some(template) = class.parameters.get(&parameter) else { continue };
        let mut value = template
            .replace("${volumesnapshotcontent.name}", content)
            .replace("${volumesnapshot.namespace}", snapshot.namespace());
        // A tenant chooses the snapshot's name, so that name must not select the namespace of the Secret.
        if field == "name" {
            value = value.replace("${volumesnapshot.name}", snapshot.name());
        }
        annotations.insert(format!("snapshot.storage.kubernetes.io/deletion-secret-{field}"), value);
    }
    annotations
}

/// Takes the next step for a deleted snapshot. `content` is the one that is bound to it, if that still exists.
fn finalize(plan: &mut Plan<'_>, snapshot: &VolumeSnapshot, content: Option<&VolumeSnapshotContent>) {
    let restoring = plan.by_index::<Claim>(snapshot.namespace(), &indexes::claims_restoring_from(snapshot));
    if let Some(claim) = restoring.first() {
        let message = format!("Snapshot is being used to restore {}", claim.name());
        plan.warn(snapshot.identity(), "SnapshotDeletePending", message);
        return;
    }
    if let Some(content) = content {
        plan.patch(content, json!({"metadata": {"annotations": {BEING_DELETED: "yes"}}}));
        // With the policy Delete, the snapshot keeps its finalizers until the content is gone.
        if content.has_delete_policy() {
            plan.delete(content);
            return;
        }
    }
    plan.remove_finalizers(snapshot, &SNAPSHOT_FINALIZERS);
}

/// Removes [`CLAIM_FINALIZER`] from a claim once no snapshot of it is being taken. Returns true if a write is planned.
pub fn release_source_claim(plan: &mut Plan<'_>, claim: &Claim) -> bool {
    if !claim.metadata.has_finalizer(CLAIM_FINALIZER) || !is_responsible(plan) {
        return false;
    }
    if !plan.by_index::<VolumeSnapshot>(claim.namespace(), &indexes::unfinished_snapshots_of(claim)).is_empty() {
        return false;
    }
    plan.remove_finalizers(claim, &[CLAIM_FINALIZER])
}
