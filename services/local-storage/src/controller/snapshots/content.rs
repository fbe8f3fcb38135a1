//! Creates a LocalSnapshot for each VolumeSnapshotContent (*content*) of the local driver, on the node of the source
//! volume, and copies the LocalSnapshot's state into the content's status. The csi-snapshotter sidecar does this for
//! other drivers. All functions are pure: they record writes in a [`Plan`], whose methods return true if they have
//! added a write.

use api_types::{Meta as _, Object as _};
use jiff::Timestamp;
use serde_json::json;
use storage_api::{DRIVER, FINALIZER, Format, LocalSnapshot, LocalVolume, Source, Spec};

use super::{CONTENT_FINALIZER, set_error};
use crate::controller::kinds::{BEING_DELETED, Node, VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent};
use crate::controller::placement::check_budget;
use crate::controller::plan::Plan;
use crate::resources::event_subject;

pub fn reconcile(plan: &mut Plan<'_>, content: &VolumeSnapshotContent) {
    if content.spec.driver != DRIVER {
        return;
    }
    let reference = &content.spec.volume_snapshot_ref;
    // A pre-provisioned content names an existing LocalSnapshot instead of a source volume.
    let pre_provisioned = &content.spec.source.snapshot_handle;
    let name = pre_provisioned.clone().unwrap_or_else(|| format!("snapshot-{}", reference.uid));
    let local = plan.get::<LocalSnapshot>("", &name);
    let snapshot = plan.get::<VolumeSnapshot>(&reference.namespace, &reference.name);
    let has_snapshot = snapshot.is_some_and(|snapshot| content.is_bound_to(&snapshot));
    // A deleted content keeps its data until its VolumeSnapshot is gone or is being deleted too.
    if content.metadata.is_terminating() && (!has_snapshot || content.metadata.annotation(BEING_DELETED).is_some()) {
        return finalize(plan, content, local.as_deref());
    }
    // A tenant can remove the finalizers of a VolumeSnapshot, which then vanishes without its content being deleted.
    // Delete the orphaned content here. A pre-provisioned content is exempt: its VolumeSnapshot may not exist yet.
    if !has_snapshot && pre_provisioned.is_none() && content.has_delete_policy() {
        plan.delete(content);
        return;
    }
    match local {
        Some(local) => report_status(plan, content, &local),
        // The content refers to a LocalSnapshot that was taken earlier and is now missing. It is not created again,
        // because a new snapshot would hold different data.
        None if pre_provisioned.is_some() || content.status.snapshot_handle.is_some() => {
            report_error(plan, content, &format!("LocalSnapshot {name} does not exist"));
        }
        None => create_local_snapshot(plan, content, &name),
    }
}

fn report_error(plan: &mut Plan<'_>, content: &VolumeSnapshotContent, message: &str) {
    set_error(plan, content, content.status.error.as_ref(), message);
}

/// Copies the state of the LocalSnapshot into the status of the content.
fn report_status(plan: &mut Plan<'_>, content: &VolumeSnapshotContent, local: &LocalSnapshot) {
    let node = &local.spec.node_name;
    if let Some(problem) = &local.status.problem {
        return report_error(plan, content, &format!("node {node}: {}", problem.message));
    }
    let Some(created) = &local.status.created else {
        if plan.get::<Node>("", node).is_none() {
            report_error(plan, content, &format!("node {node} has left the cluster"));
        }
        return;
    };
    let Ok(created) = created.parse::<Timestamp>() else { return };
    let status = json!({
        "snapshotHandle": local.name(),
        "creationTime": i64::try_from(created.as_nanosecond()).ok(),
        "restoreSize": local.status.bytes,
        "readyToUse": true,
        "error": null,
    });
    plan.patch_status(content, status);
}

fn create_local_snapshot(plan: &mut Plan<'_>, content: &VolumeSnapshotContent, name: &str) {
    if let Some(class) = plan.get::<VolumeSnapshotClass>("", &content.spec.volume_snapshot_class_name)
        // The local driver takes no parameters, so any parameter is an error.
        && let Some(parameter) = class.parameters.keys().next()
    {
        let message = format!("VolumeSnapshotClass {}: parameters[{parameter}]: is unknown; remove it", class.name());
        return report_error(plan, content, &message);
    }
    let volume_name = &content.spec.source.volume_handle;
    let Some(volume) = plan.get::<LocalVolume>("", volume_name) else {
        return report_error(plan, content, &format!("LocalVolume {volume_name} does not exist"));
    };
    if volume.spec.layout.format == Format::Directory {
        let message = "spec.source: the PVC has a volume of type: directory, which does not support snapshots; use a \
                       StorageClass with type: image";
        return report_error(plan, content, message);
    }
    if volume.spec.sealed {
        let message = "the PVC is being moved, restored or recovered; take another snapshot afterwards";
        return report_error(plan, content, message);
    }
    let reference = &content.spec.volume_snapshot_ref;
    let subject = event_subject(VolumeSnapshot::RESOURCE, reference);
    // Each namespace may have only a limited number of volumes and snapshots on a node.
    if !check_budget(plan, &volume.spec.node_name, &reference.namespace, subject) {
        return;
    }
    let spec = Spec {
        node_name: volume.spec.node_name.clone(),
        claim_ref: reference.clone(),
        layout: volume.spec.layout.clone(),
        bytes: volume.spec.bytes,
        source: Some(Source::Volume(volume_name.clone())),
        ..Spec::default()
    };
    plan.create::<LocalSnapshot>(json!({"metadata": {"name": name, "finalizers": [FINALIZER]}, "spec": spec}));
}

/// Takes the next step for a deleted content.
fn finalize(plan: &mut Plan<'_>, content: &VolumeSnapshotContent, local: Option<&LocalSnapshot>) {
    if let Some(local) = local
        && content.has_delete_policy()
    {
        // The content keeps its finalizer until the node has erased the data. If the Node is gone, the content does not
        // wait. The terminating LocalSnapshot stays behind, so that the node erases the data if it returns.
        let has_planned_deletion = plan.delete(local);
        if has_planned_deletion || plan.get::<Node>("", &local.spec.node_name).is_some() {
            return;
        }
    }
    plan.remove_finalizers(content, &[CONTENT_FINALIZER]);
}
