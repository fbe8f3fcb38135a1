//! Pod predicates and accessors that several controllers share.

use apimachinery::{meta, time, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::clock;

/// Tells whether the phase is Succeeded or Failed.
pub fn is_finished(pod: &Value) -> bool {
    matches!(tree::str_at(pod, &["status", "phase"]), "Succeeded" | "Failed")
}

/// Tells whether the pod has a deletion timestamp.
pub fn is_terminating(pod: &Value) -> bool {
    meta::deletion_timestamp(pod).is_some()
}

/// Tells whether the pod counts towards a workload's replicas.
pub fn is_active(pod: &Value) -> bool {
    !is_finished(pod) && !is_terminating(pod)
}

/// Returns the Ready condition, regardless of its status.
pub fn ready_condition(pod: &Value) -> Option<&Value> {
    meta::condition(pod, "Ready")
}

pub fn is_ready(pod: &Value) -> bool {
    meta::is_condition_true(pod, "Ready")
}

/// Returns the time at which the pod became ready, or `None` if it is not ready.
pub fn ready_since(pod: &Value) -> Option<Timestamp> {
    let condition = ready_condition(pod).filter(|c| c["status"] == "True")?;
    clock::parse(condition["lastTransitionTime"].as_str()?)
}

/// A pod's availability with respect to minReadySeconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    Now,
    /// Available at this time if the pod stays ready.
    At(Timestamp),
    No,
}

/// Determines whether the pod has been ready for `min_ready_seconds`.
pub fn availability(pod: &Value, min_ready_seconds: i64, now: Timestamp) -> Availability {
    if !is_ready(pod) {
        return Availability::No;
    }
    if min_ready_seconds <= 0 {
        return Availability::Now;
    }
    let Some(since) = ready_since(pod) else { return Availability::No };
    let then = clock::plus(since, min_ready_seconds);
    if then <= now { Availability::Now } else { Availability::At(then) }
}

/// Builds the DisruptionTarget condition, which explains why the control plane terminates a pod.
pub fn disruption_target(pod: &Value, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({"type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
           "lastTransitionTime": time::rfc3339(now), "observedGeneration": meta::generation(pod)})
}

/// Tells whether the API server has stored the pod, which gives it a phase.
pub fn is_created(pod: &Value) -> bool {
    !tree::str_at(pod, &["status", "phase"]).is_empty()
}

pub fn is_running_and_ready(pod: &Value) -> bool {
    tree::str_at(pod, &["status", "phase"]) == "Running" && is_ready(pod)
}

/// Iterates over the names of a pod's PVCs, including `<pod>-<volume>` for ephemeral volumes.
pub fn claims(pod: &Value) -> impl Iterator<Item = String> + '_ {
    tree::items(pod, &["spec", "volumes"]).iter().filter_map(|volume| {
        if volume["ephemeral"].is_object() {
            return Some(format!("{}-{}", meta::name(pod), tree::str_at(volume, &["name"])));
        }
        volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned)
    })
}

/// Iterates over the statuses of the init containers, then those of the regular containers.
pub fn container_statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    tree::items(pod, &["status", "initContainerStatuses"])
        .iter()
        .chain(tree::items(pod, &["status", "containerStatuses"]))
}
