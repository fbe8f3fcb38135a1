//! A Deployment's status: replica counts and the conditions that `kubectl rollout status` reads.

use std::time::Duration;

use apimachinery::{meta, time, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::Rollout;
use super::sets::{Deployment, ReplicaSet};
use crate::{clock, object};

/// Pod counts summed over all ReplicaSets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    replicas: i64,
    updated: i64,
    ready: i64,
    available: i64,
    unavailable: i64,
    terminating: i64,
}

pub(super) fn counts(rollout: &Rollout<'_>) -> Counts {
    let sum = |field| rollout.sets.iter().map(|set| set.observed_count(field)).sum();
    let available = sum("availableReplicas");
    Counts {
        replicas: sum("replicas"),
        updated: rollout.new.map_or(0, |i| rollout.sets[i].observed_count("replicas")),
        ready: sum("readyReplicas"),
        available,
        unavailable: (rollout.total() - available).max(0),
        terminating: sum("terminatingReplicas"),
    }
}

/// Tells whether all replicas are updated and available.
pub(super) fn is_complete(deployment: &Deployment<'_>, counts: &Counts) -> bool {
    let desired = deployment.replicas();
    counts.updated == desired && counts.replicas == desired && counts.available == desired
}

/// Updates the conditions and returns the time until the progress deadline.
pub(super) fn update(rollout: &mut Rollout<'_>, track_progress: bool) -> Option<Duration> {
    let counts = counts(rollout);
    let now = time::rfc3339(rollout.now);
    let mut next = None;
    if track_progress {
        update_progressing(rollout, &counts);
        copy_failure(rollout, &now);
        next = deadline(rollout, &counts);
    }
    let enough = counts.available >= rollout.deployment.replicas() - rollout.deployment.max_unavailable();
    let (state, reason, message) = if enough {
        ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
    } else {
        ("False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
    };
    let new =
        json!({"type": "Available", "status": state, "reason": reason, "message": message, "lastUpdateTime": now});
    set_condition(&mut rollout.conditions, new, &now);
    next
}

fn update_progressing(rollout: &mut Rollout<'_>, counts: &Counts) {
    let Some(limit) = rollout.deployment.progress_deadline() else {
        rollout.conditions.retain(|c| c["type"] != "Progressing");
        return;
    };
    let current = object::find_condition(&rollout.conditions, "Progressing").cloned();
    let reason = current.as_ref().and_then(|c| c["reason"].as_str()).unwrap_or_default();
    if counts.replicas == counts.updated && reason == "NewReplicaSetAvailable" {
        return;
    }
    let subject = match rollout.new {
        Some(new) => format!("ReplicaSet {:?}", rollout.sets[new].name()),
        None => format!("Deployment {:?}", meta::name(rollout.deployment.0)),
    };
    if is_complete(&rollout.deployment, counts) {
        rollout.progress("True", "NewReplicaSetAvailable", format!("{subject} has successfully progressed."));
    } else if is_progressing(&rollout.deployment.0["status"], counts) {
        rollout.conditions.retain(|c| c["type"] != "Progressing");
        rollout.progress("True", "ReplicaSetUpdated", format!("{subject} is progressing."));
        keep_transition(&mut rollout.conditions, current.as_ref());
    } else if current.is_some_and(|c| is_timed_out(&c, limit, rollout.now)) {
        rollout.progress("False", "ProgressDeadlineExceeded", format!("{subject} has timed out progressing."));
    }
}

/// Tells whether there are more updated, ready or available pods, or fewer old ones, than in the previous status.
fn is_progressing(old: &Value, counts: &Counts) -> bool {
    let was = |field: &str| tree::int_at(old, &[field]).unwrap_or(0);
    let updated = was("updatedReplicas");
    let replicas = was("replicas");
    counts.updated > updated
        || counts.replicas - counts.updated < replicas - updated
        || counts.ready > was("readyReplicas")
        || counts.available > was("availableReplicas")
}

/// Tells whether the progress deadline is exceeded. Paused and completed rollouts never time out.
fn is_timed_out(progressing: &Value, limit: i64, now: Timestamp) -> bool {
    match progressing["reason"].as_str() {
        Some("NewReplicaSetAvailable" | "DeploymentPaused") => false,
        Some("ProgressDeadlineExceeded") => true,
        _ => due(progressing, limit).is_some_and(|due| due <= now),
    }
}

fn due(progressing: &Value, limit: i64) -> Option<Timestamp> {
    Some(clock::plus(clock::parse(progressing["lastUpdateTime"].as_str()?)?, limit))
}

fn deadline(rollout: &Rollout<'_>, counts: &Counts) -> Option<Duration> {
    let limit = rollout.deployment.progress_deadline()?;
    let progressing = object::find_condition(&rollout.conditions, "Progressing")?;
    let settled = matches!(progressing["reason"].as_str(), Some("NewReplicaSetAvailable" | "ProgressDeadlineExceeded"));
    if settled || is_complete(&rollout.deployment, counts) {
        return None;
    }
    let left = clock::until(rollout.now, due(progressing, limit)?);
    // Add a second, because API timestamps are truncated to seconds.
    Some(left + Duration::from_secs(1))
}

/// Copies the ReplicaFailure condition from the new ReplicaSet, or else from an old one.
fn copy_failure(rollout: &mut Rollout<'_>, now: &str) {
    let failure = |set: &ReplicaSet| {
        object::find_condition(tree::items(&set.object, &["status", "conditions"]), "ReplicaFailure").cloned()
    };
    let new = rollout.new.and_then(|i| failure(&rollout.sets[i]));
    let found = new.or_else(|| rollout.old().find_map(|i| failure(&rollout.sets[i])));
    match found {
        Some(found) => {
            let new = json!({"type": "ReplicaFailure", "status": found["status"], "reason": found["reason"],
                             "message": found["message"], "lastUpdateTime": now});
            set_condition(&mut rollout.conditions, new, now);
        }
        None => rollout.conditions.retain(|c| c["type"] != "ReplicaFailure"),
    }
}

fn keep_transition(conditions: &mut [Value], old: Option<&Value>) {
    let Some(old) = old.filter(|c| c["status"] == "True") else { return };
    for condition in conditions.iter_mut().filter(|c| c["type"] == "Progressing") {
        condition["lastTransitionTime"] = old["lastTransitionTime"].clone();
    }
}

/// Sets a condition. lastUpdateTime changes with the status or reason, lastTransitionTime only with the status.
pub(super) fn set_condition(conditions: &mut Vec<Value>, mut new: Value, now: &str) {
    let old = conditions.iter_mut().find(|c| c["type"] == new["type"]);
    match old {
        Some(old) if old["status"] == new["status"] && old["reason"] == new["reason"] => {}
        Some(old) => {
            let kept = old["status"] == new["status"];
            new["lastTransitionTime"] = if kept { old["lastTransitionTime"].take() } else { now.into() };
            *old = new;
        }
        None => {
            new["lastTransitionTime"] = now.into();
            conditions.push(new);
        }
    }
}

/// Builds the status after a failed ReplicaSet creation. Returns `None` if it is unchanged or there is no progress
/// deadline.
pub(super) fn after_create_error(deployment: &Value, message: &str, now: Timestamp) -> Option<Value> {
    Deployment(deployment).progress_deadline()?;
    let now = time::rfc3339(now);
    let mut conditions = tree::items(deployment, &["status", "conditions"]).to_vec();
    let new = json!({"type": "Progressing", "status": "False", "reason": "ReplicaSetCreateError", "message": message,
                     "lastUpdateTime": now});
    set_condition(&mut conditions, new, &now);
    let mut status = deployment["status"].clone();
    status["conditions"] = conditions.into();
    (status != deployment["status"]).then_some(status)
}

pub(super) fn build(rollout: &Rollout<'_>) -> Value {
    let counts = counts(rollout);
    let mut status = json!({
        "observedGeneration": meta::generation(rollout.deployment.0),
        "replicas": counts.replicas, "updatedReplicas": counts.updated, "readyReplicas": counts.ready,
        "availableReplicas": counts.available, "unavailableReplicas": counts.unavailable,
        "terminatingReplicas": counts.terminating, "conditions": rollout.conditions,
    });
    // Omit zero counts, as upstream does.
    if let Some(fields) = status.as_object_mut() {
        fields.retain(|name, value| name == "terminatingReplicas" || *value != json!(0));
    }
    if let Some(collisions) = rollout.deployment.0["status"].get("collisionCount") {
        status["collisionCount"] = collisions.clone();
    }
    status
}

/// Compares two statuses, treating omitted counts as zero.
pub(super) fn same(new: &Value, old: &Value) -> bool {
    let numbers = [
        "observedGeneration",
        "replicas",
        "updatedReplicas",
        "readyReplicas",
        "availableReplicas",
        "unavailableReplicas",
        "terminatingReplicas",
        "collisionCount",
    ];
    numbers.iter().all(|n| new[*n].as_i64().unwrap_or(0) == old[*n].as_i64().unwrap_or(0))
        && tree::items(new, &["conditions"]) == tree::items(old, &["conditions"])
}
