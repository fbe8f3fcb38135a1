//! The node's part of a resize, as states in the claim's status; upstream's `NodeExpander`. Pure.
//!
//! ```text
//! NodeResizePending ──▶ NodeResizeInProgress ──▶ no state, and the new capacity
//!                        │ ▲ retried          └─▶ NodeResizeInfeasible, until the resizer starts again
//!                        ▼ │
//!                  condition NodeResizeError
//! ```

use apimachinery::{meta, tree};
use component_helpers::resource::quantity;
use serde_json::{Value, json};
use tonic::Code;

const IN_PROGRESS: &str = "NodeResizeInProgress";
const PENDING_CONDITION: &str = "FileSystemResizePending";
const ERROR_CONDITION: &str = "NodeResizeError";
const CONDITIONS: [&str; 4] = [PENDING_CONDITION, ERROR_CONDITION, "Resizing", "ControllerResizeError"];
/// Annotation by which a resizer spares the nodes of a shared volume.
const NOT_REQUIRED: &str = "volume.kubernetes.io/node-expansion-not-required";

/// The reason to call `NodeExpandVolume`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The claim's state asks for it.
    State,
    /// A resizer that knows no states has set only the condition.
    Condition,
    /// Another node has finished the resize of a shared volume, so the claim needs no update.
    Shared,
}

fn state(claim: &Value) -> &str {
    tree::str_at(claim, &["status", "allocatedResourceStatuses", "storage"])
}

/// Returns `status.capacity` in bytes.
pub fn capacity(claim: &Value) -> Option<i64> {
    Some(quantity(&claim["status"]["capacity"]["storage"])?.value())
}

/// Returns the requested size in bytes.
pub fn request(claim: &Value) -> Option<i64> {
    Some(quantity(&claim["spec"]["resources"]["requests"]["storage"])?.value())
}

/// Tells whether a volume has to be expanded that this node knows with this size.
pub fn need(claim: &Value, known_bytes: i64) -> Option<Need> {
    let is_shared = || {
        tree::items(claim, &["spec", "accessModes"]).iter().any(|mode| mode == "ReadWriteMany")
            && meta::annotation(claim, NOT_REQUIRED).is_none()
    };
    match state(claim) {
        "NodeResizePending" | IN_PROGRESS => Some(Need::State),
        "" if meta::is_condition_true(claim, PENDING_CONDITION) => Some(Need::Condition),
        "" if is_shared() && capacity(claim) > Some(known_bytes) => Some(Need::Shared),
        _ => None,
    }
}

/// Builds a merge patch that fails if the claim has changed: a resizer may have begun the next resize.
fn patch(claim: &Value, status: Value) -> Value {
    json!({"metadata": {"resourceVersion": meta::resource_version(claim)}, "status": status})
}

fn conditions_without(claim: &Value, kinds: &[&str]) -> Vec<Value> {
    let all = tree::items(claim, &["status", "conditions"]).iter();
    all.filter(|condition| !kinds.contains(&tree::str_at(condition, &["type"]))).cloned().collect()
}

/// Builds the patch that precedes the call, unless an earlier attempt wrote it.
pub fn started(claim: &Value) -> Option<Value> {
    (state(claim) != IN_PROGRESS).then(|| patch(claim, json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}})))
}

/// Builds the patch that follows a success.
pub fn finished(claim: &Value, volume: &Value) -> Value {
    let states = tree::map_at(claim, &["status", "allocatedResourceStatuses"]);
    let has_others = states.is_some_and(|states| states.keys().any(|resource| resource != "storage"));
    let status = json!({
        "capacity": {"storage": volume["spec"]["capacity"]["storage"]},
        "conditions": conditions_without(claim, &CONDITIONS),
        "allocatedResourceStatuses": if has_others { json!({"storage": null}) } else { Value::Null },
    });
    patch(claim, status)
}

/// Builds the patch that follows a failure. There is none if the driver may still be at work, or if the claim says so
/// already. `gives_up` hands the claim back to the resizer whatever the error is.
pub fn failed(claim: &Value, code: Code, error: &str, gives_up: bool, now: &str) -> Option<Value> {
    use Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable};
    if matches!(code, Cancelled | DeadlineExceeded | Unavailable | ResourceExhausted | Aborted) {
        return None;
    }
    let is_infeasible = gives_up || matches!(code, Code::InvalidArgument | Code::OutOfRange | Code::NotFound);
    let message = format!("failed to expand pvc with {error}");
    if !is_infeasible && meta::condition(claim, ERROR_CONDITION).is_some_and(|old| old["message"] == message) {
        return None;
    }
    let mut conditions = conditions_without(claim, &[ERROR_CONDITION]);
    conditions.push(json!({"type": ERROR_CONDITION, "status": "True", "lastTransitionTime": now, "message": message}));
    let mut status = json!({"conditions": conditions});
    if is_infeasible {
        status["allocatedResourceStatuses"] = json!({"storage": "NodeResizeInfeasible"});
    }
    Some(patch(claim, status))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(state: &str, conditions: &[&str]) -> Value {
        let conditions: Vec<Value> = conditions.iter().map(|kind| json!({"type": kind, "status": "True"})).collect();
        json!({"metadata": {"resourceVersion": "7"}, "spec": {"accessModes": ["ReadWriteOnce"]}, "status": {
            "capacity": {"storage": "2"}, "allocatedResourceStatuses": {"storage": state}, "conditions": conditions}})
    }

    #[test]
    fn the_state_decides_before_the_condition() {
        let mut shared = claim("", &[]);
        shared["spec"]["accessModes"] = json!(["ReadWriteMany"]);
        let mut spared = shared.clone();
        meta::set_annotation(&mut spared, NOT_REQUIRED, "true");
        for (claim, known, expected) in [
            (claim("NodeResizePending", &[PENDING_CONDITION]), 2, Some(Need::State)),
            (claim(IN_PROGRESS, &[]), 2, Some(Need::State)),
            (claim("NodeResizeInfeasible", &[PENDING_CONDITION]), 2, None),
            (claim("ControllerResizeInProgress", &[PENDING_CONDITION]), 2, None),
            (claim("", &[PENDING_CONDITION]), 2, Some(Need::Condition)),
            (claim("", &[]), 1, None),
            (shared.clone(), 1, Some(Need::Shared)),
            (shared, 2, None),
            (spared, 1, None),
        ] {
            assert_eq!(need(&claim, known), expected, "{claim}");
        }
    }

    #[test]
    fn a_resize_is_started_and_finished() {
        let expected = json!({"metadata": {"resourceVersion": "7"},
                              "status": {"allocatedResourceStatuses": {"storage": IN_PROGRESS}}});
        assert_eq!(started(&claim("NodeResizePending", &[])), Some(expected));
        let running = claim(IN_PROGRESS, &[PENDING_CONDITION, ERROR_CONDITION, "Other"]);
        assert_eq!(started(&running), None);
        let expected = json!({"capacity": {"storage": "2Gi"}, "allocatedResourceStatuses": null,
                              "conditions": [{"type": "Other", "status": "True"}]});
        assert_eq!(finished(&running, &json!({"spec": {"capacity": {"storage": "2Gi"}}}))["status"], expected);
    }

    #[test]
    fn failures_are_told_apart_by_their_code() {
        let mut running = claim(IN_PROGRESS, &[PENDING_CONDITION]);
        for (code, gives_up, expected) in [
            (Code::Unavailable, true, None),
            (Code::Internal, false, Some("")),
            (Code::FailedPrecondition, false, Some("")),
            (Code::Internal, true, Some("NodeResizeInfeasible")),
            (Code::OutOfRange, false, Some("NodeResizeInfeasible")),
        ] {
            assert_eq!(failed(&running, code, "no", gives_up, "now").as_ref().map(state), expected, "{code:?}");
        }
        let written = failed(&running, Code::Internal, "no", false, "now").unwrap();
        assert_eq!(written["status"]["conditions"][0]["type"], PENDING_CONDITION);
        assert_eq!(written["status"]["conditions"][1]["message"], "failed to expand pvc with no");
        running["status"]["conditions"] = written["status"]["conditions"].clone();
        assert_eq!(failed(&running, Code::Internal, "no", false, "later"), None);
    }
}
