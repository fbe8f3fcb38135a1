//! Expands the volume of a bound claim, as external-resizer does for other CSI drivers. The states in the claim's
//! status are those of KEP-1790. The functions do no I/O, and only add writes to a [`Plan`].
//!
//! The node first grows the image file. The controller then raises the capacity of the PersistentVolume, and the
//! kubelet finally grows the file system. Directories, whether local or on NFS, have no real size and need only the
//! second step.

use api_types::Object as _;
use apimachinery::time;
use serde_json::{Value, json};
use storage_api::{Format, LocalVolume};

use super::kinds::{Claim, format_bytes};
use super::plan::Plan;
use super::request::{self, ProvisionError, SIZE_FIELD};

/// A state in the claim's `allocatedResourceStatuses`.
const IN_PROGRESS: &str = "ControllerResizeInProgress";

// The types of conditions in the claim's status.
const RESIZING: &str = "Resizing";
const NODE_RESIZE_PENDING: &str = "FileSystemResizePending";
const RESIZE_ERROR: &str = "ControllerResizeError";
/// The types of the claim's conditions that this module manages.
const OWN_CONDITIONS: [&str; 3] = [RESIZING, NODE_RESIZE_PENDING, RESIZE_ERROR];

pub fn reconcile_bound_claim(plan: &mut Plan<'_>, claim: &Claim) {
    let needs_expansion = claim.requested_bytes() > claim.status.capacity.bytes();
    // VolumeAttributesClasses are not supported. A claim that names one must reach the warning below, even if it needs
    // no expansion.
    if !needs_expansion && claim.spec.volume_attributes_class_name.is_empty() {
        return;
    }
    let Some(volume) = request::bound_volume(plan, claim) else { return };
    // A LocalVolume is the object through which a node manages a volume. An NFS volume has none.
    let local = if volume.is_provisioned_on_nfs() {
        None
    } else {
        let Some(name) = volume.local_volume_name() else { return };
        let Some(local) = plan.get::<LocalVolume>("", name) else { return };
        Some(local)
    };
    if let Err(ProvisionError::Invalid(message)) = request::check_unsupported_fields(claim) {
        plan.warn(claim.identity(), "VolumeModifyFailed", message);
    }
    if !needs_expansion {
        return;
    }
    let capacity = volume.spec.capacity.bytes();
    let mut size = claim.requested_bytes().max(capacity);
    if let Some(local) = &local {
        let Some(expanded_size) = expand_on_node(plan, claim, local, size) else { return };
        size = expanded_size;
    }
    if capacity < size {
        plan.patch(&*volume, json!({"spec": {"capacity": {"storage": format_bytes(size)}}}));
    }
    let is_directory = local.is_none_or(|local| local.status.format == Some(Format::Directory));
    // The prefix matches `NodeResizePending`, which is set below, and the states that the kubelet sets after it.
    let is_handed_to_kubelet = claim.status.allocated_resource_statuses.storage.starts_with("NodeResize");
    if is_directory {
        finish(plan, claim, size);
    } else if !is_handed_to_kubelet || claim.status.allocated_resources.bytes() < size {
        // Ask the kubelet to grow the file system. The request is repeated if the size has grown since the last one.
        let message = "Waiting for a pod to use the volume, to finish the resize on its node";
        set_state(plan, claim, size, "NodeResizePending", &[(NODE_RESIZE_PENDING, message)]);
        let message = "Require file system resize of volume on node".to_owned();
        plan.inform(claim.identity(), "FileSystemResizeRequired", message);
    }
}

/// Has the node expand a LocalVolume to at least `wanted` bytes. Returns the new size once the node has done so.
///
/// A ResourceQuota counts the claim's allocated size. That size is therefore raised before the node is asked, and a
/// size that the node has been asked for is lowered only after the node has reported a failure.
fn expand_on_node(plan: &mut Plan<'_>, claim: &Claim, local: &LocalVolume, wanted: u64) -> Option<u64> {
    let LocalVolume { metadata, spec, status } = local;
    let is_status_current = status.observed_generation == metadata.generation;
    let failure = if is_status_current { status.problem.as_ref() } else { None };
    // `status.bytes` is the actual size, which never shrinks. `spec.bytes` is the size that the node was asked for.
    let mut minimum = wanted.max(status.bytes);
    if failure.is_none() {
        minimum = minimum.max(spec.bytes);
    }
    let size = match status.format?.size_for(minimum) {
        Ok(size) => size,
        Err(error) => {
            report_failure(plan, claim, spec.bytes, "ControllerResizeInfeasible", &error.to_string());
            return None;
        }
    };
    // Ask the node only once the claim's allocated size covers the new size. Until then, `set_state` below raises it.
    let is_counted_by_quota = size <= claim.status.allocated_resources.bytes();
    // `patch` returns true if it changes the LocalVolume, in which case the node has yet to act.
    if is_counted_by_quota && plan.patch(local, json!({"spec": {"bytes": size}})) {
        return None;
    }
    if spec.bytes == size && status.bytes >= size {
        return Some(size);
    }
    match failure {
        Some(problem) if spec.bytes == size => report_failure(plan, claim, size, IN_PROGRESS, &problem.message),
        _ => set_state(plan, claim, size.max(spec.bytes), IN_PROGRESS, &[(RESIZING, "")]),
    }
    None
}

/// Completes an expansion that needs no work from the kubelet.
fn finish(plan: &mut Plan<'_>, claim: &Claim, bytes: u64) {
    let size = json!({"storage": format_bytes(bytes)});
    let status = json!({
        "capacity": size,
        "allocatedResources": size,
        "allocatedResourceStatuses": null,
        "conditions": merge_conditions(plan, claim, &[]),
    });
    plan.patch_status(claim, status);
    plan.inform(claim.identity(), "VolumeResizeSuccessful", "Resize volume succeeded".to_owned());
}

fn report_failure(plan: &mut Plan<'_>, claim: &Claim, allocated_bytes: u64, state: &str, cause: &str) {
    let current = &claim.status.capacity.storage;
    let message = format!("{SIZE_FIELD}: {cause}. The request can be lowered to anything above {current}");
    set_state(plan, claim, allocated_bytes, state, &[(RESIZING, ""), (RESIZE_ERROR, &message)]);
    plan.warn(claim.identity(), "VolumeResizeFailed", message);
}

/// Writes the state of the expansion into the claim's status. Each of the `conditions` is a type and a message.
fn set_state(plan: &mut Plan<'_>, claim: &Claim, allocated_bytes: u64, state: &str, conditions: &[(&str, &str)]) {
    let status = json!({
        "allocatedResources": {"storage": format_bytes(allocated_bytes)},
        "allocatedResourceStatuses": {"storage": state},
        "conditions": merge_conditions(plan, claim, conditions),
    });
    plan.patch_status(claim, status);
}

/// Returns the claim's conditions, with [`OWN_CONDITIONS`] replaced by `wanted`. An unchanged condition keeps its
/// transition time.
fn merge_conditions(plan: &Plan<'_>, claim: &Claim, wanted: &[(&str, &str)]) -> Vec<Value> {
    let existing = &claim.status.conditions;
    let foreign = existing.iter().filter(|condition| !OWN_CONDITIONS.contains(&condition.kind.as_str()));
    let mut merged: Vec<Value> = foreign.map(|condition| json!(condition)).collect();
    for (kind, message) in wanted {
        match existing.iter().find(|condition| condition.kind == *kind && condition.message == *message) {
            Some(unchanged) => merged.push(json!(unchanged)),
            None => {
                let now = time::rfc3339(plan.now);
                merged.push(json!({"type": kind, "status": "True", "message": message, "lastTransitionTime": now}));
            }
        }
    }
    merged
}
