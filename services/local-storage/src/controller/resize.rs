//! Grows a bound claim's volume, with the states of KEP-1790; the work of external-resizer. Pure.

use apimachinery::{meta, time, tree};
use serde_json::{Value, json};
use storage_api::Format;

use super::persistent_volumes::is_nfs;
use super::plan::Plan;
use super::request::{self, SIZE, bytes, format_bytes};
use crate::resources::{self, CLAIMS, LOCAL_VOLUMES, PERSISTENTVOLUMES};

const IN_PROGRESS: &str = "ControllerResizeInProgress";
const CONDITIONS: [&str; 3] = ["Resizing", "FileSystemResizePending", "ControllerResizeError"];

pub fn claim(plan: &mut Plan<'_>, claim: &Value) -> Option<()> {
    let requested = request::requested_bytes(claim);
    let has_attributes = !tree::str_at(claim, &["spec", "volumeAttributesClassName"]).is_empty();
    (has_attributes || requested > bytes(&claim["status"]["capacity"]["storage"])).then_some(())?;
    let volume = request::bound_volume(plan, claim)?;
    let local = if is_nfs(&volume) { None } else { Some(plan.get(LOCAL_VOLUMES, "", request::handle(&volume)?)?) };
    if let Err(request::Refusal::Invalid(message)) = request::check_common(claim) {
        plan.warn(claim, "VolumeModifyFailed", message);
    }
    (requested > bytes(&claim["status"]["capacity"]["storage"])).then_some(())?;
    let capacity = bytes(&volume["spec"]["capacity"]["storage"]);
    let size = match &local {
        Some(local) => grow(plan, claim, local, requested.max(capacity))?,
        None => requested.max(capacity),
    };
    if capacity < size {
        plan.patch(PERSISTENTVOLUMES, &volume, json!({"spec": {"capacity": {"storage": format_bytes(size)}}}));
    }
    let state = tree::str_at(claim, &["status", "allocatedResourceStatuses", "storage"]);
    if local.is_none_or(|local| local["status"]["format"] == json!(Format::Directory)) {
        let conditions = conditions(plan, claim, &[]);
        let size = json!({"storage": format_bytes(size)});
        let done = json!({"capacity": size, "allocatedResources": size, "allocatedResourceStatuses": null, "conditions": conditions});
        plan.patch_status(CLAIMS, claim, done);
        plan.note(claim, "VolumeResizeSuccessful", "Resize volume succeeded".to_owned());
    } else if !state.starts_with("NodeResize") || allocated_bytes(claim) < size {
        let message = "Waiting for a pod to use the volume, to finish the resize on its node";
        enter(plan, claim, size, "NodeResizePending", &[("FileSystemResizePending", message)]);
        plan.note(claim, "FileSystemResizeRequired", "Require file system resize of volume on node".to_owned());
    }
    None
}

/// Returns the size of the image once it has at least `wanted` bytes. A ResourceQuota counts the allocated size, so
/// that is raised before the node is asked, and lowered only when the node has refused.
fn grow(plan: &mut Plan<'_>, claim: &Value, local: &Value, wanted: u64) -> Option<u64> {
    let (spec, status) = (resources::spec(local)?, resources::status(local)?);
    let refusal = status.problem.filter(|_| status.observed_generation == meta::generation(local));
    let asked = if refusal.is_some() { 0 } else { spec.bytes };
    let size = match status.format?.size_for(wanted.max(status.bytes).max(asked)) {
        Ok(size) => size,
        Err(error) => return fail(plan, claim, spec.bytes, "ControllerResizeInfeasible", &error.to_string()),
    };
    if size <= allocated_bytes(claim) && plan.patch(LOCAL_VOLUMES, local, json!({"spec": {"bytes": size}})) {
        return None;
    }
    match refusal.filter(|_| spec.bytes == size) {
        _ if status.bytes >= size && spec.bytes == size => Some(size),
        Some(problem) => fail(plan, claim, size, IN_PROGRESS, &problem.message),
        None => {
            enter(plan, claim, size.max(spec.bytes), IN_PROGRESS, &[("Resizing", "")]);
            None
        }
    }
}

fn allocated_bytes(claim: &Value) -> u64 {
    bytes(&claim["status"]["allocatedResources"]["storage"])
}

fn fail(plan: &mut Plan<'_>, claim: &Value, allocated: u64, state: &str, cause: &str) -> Option<u64> {
    let current = tree::str_at(claim, &["status", "capacity", "storage"]);
    let message = format!("{SIZE}: {cause}. The request can be lowered to anything above {current}");
    enter(plan, claim, allocated, state, &[("Resizing", ""), ("ControllerResizeError", &message)]);
    plan.warn(claim, "VolumeResizeFailed", message);
    None
}

/// Sets the state of the resize, and its conditions, each with its message.
fn enter(plan: &mut Plan<'_>, claim: &Value, allocated: u64, state: &str, wanted: &[(&str, &str)]) {
    let status = json!({
        "allocatedResources": {"storage": format_bytes(allocated)},
        "allocatedResourceStatuses": {"storage": state},
        "conditions": conditions(plan, claim, wanted),
    });
    plan.patch_status(CLAIMS, claim, status);
}

fn conditions(plan: &Plan<'_>, claim: &Value, wanted: &[(&str, &str)]) -> Vec<Value> {
    let present = tree::items(claim, &["status", "conditions"]);
    let others = present.iter().filter(|condition| !CONDITIONS.iter().any(|kind| condition["type"] == *kind));
    let own = wanted.iter().map(|(kind, message)| {
        let same = meta::condition(claim, kind).filter(|old| tree::str_at(old, &["message"]) == *message);
        let now = time::rfc3339(plan.now);
        let new = || json!({"type": kind, "status": "True", "message": message, "lastTransitionTime": now});
        same.cloned().unwrap_or_else(new)
    });
    others.cloned().chain(own).collect()
}
