//! Computes a ReplicaSet's scaling action and status. Pure.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::selector::LabelSelector;
use apimachinery::time;
use apimachinery::{meta, tree};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::pod_control::{BURST, burst};
use crate::pods::{Availability, Pod};
use crate::{clock, object};

/// The number of pods to create or delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Nothing,
    Create(usize),
    Delete(usize),
}

/// Compares `spec.replicas` with the number of active pods.
pub(super) fn manage(set: &Value, owned: &[Arc<Pod>]) -> Action {
    let desired = usize::try_from(replicas(set)).unwrap_or(0);
    let active = owned.iter().filter(|pod| pod.is_active()).count();
    match desired.checked_sub(active) {
        Some(0) => Action::Nothing,
        Some(missing) => Action::Create(missing.min(burst(&set["spec"]["template"]))),
        None => Action::Delete((active - desired).min(BURST)),
    }
}

fn replicas(set: &Value) -> i64 {
    tree::int_at(set, &["spec", "replicas"]).unwrap_or(1)
}

/// The new status if it has changed, and the delay until the next pod becomes available.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) status: Option<Value>,
    pub(super) next: Option<Duration>,
}

/// Computes the status. `failure` is the reason and message for the ReplicaFailure condition.
pub(super) fn status(set: &Value, owned: &[Arc<Pod>], failure: Option<(&str, String)>, now: Timestamp) -> Outcome {
    let min_ready = tree::int_at(set, &["spec", "minReadySeconds"]).unwrap_or(0);
    let template =
        LabelSelector::from_map(tree::map_at(set, &["spec", "template", "metadata", "labels"]).unwrap_or(&NO_LABELS));
    let mut active = 0;
    let mut labelled = 0;
    let mut ready = 0;
    let mut available = 0;
    let mut terminating = 0;
    let mut next: Option<Timestamp> = None;
    for pod in owned.iter().filter(|pod| !pod.is_finished()) {
        if pod.is_terminating {
            terminating += 1;
            continue;
        }
        active += 1;
        labelled += i64::from(pod.labels.are_selected_by(&template));
        ready += i64::from(pod.is_ready);
        match pod.availability(min_ready, now) {
            Availability::Now => available += 1,
            Availability::At(then) => next = Some(next.map_or(then, |n| n.min(then))),
            Availability::No => {}
        }
    }
    let mut status = json!({
        "replicas": active, "fullyLabeledReplicas": labelled, "readyReplicas": ready, "availableReplicas": available,
        "observedGeneration": meta::generation(set),
    });
    if meta::kind(set) != "ReplicationController" {
        status["terminatingReplicas"] = terminating.into();
    }
    let conditions = conditions(set, failure, now);
    if !conditions.is_empty() {
        status["conditions"] = conditions.into();
    }
    Outcome {
        status: (!same(&status, &set["status"])).then_some(status),
        next: next.map(|then| clock::until(now, then)),
    }
}

static NO_LABELS: std::sync::LazyLock<serde_json::Map<String, Value>> = std::sync::LazyLock::new(serde_json::Map::new);

fn conditions(set: &Value, failure: Option<(&str, String)>, now: Timestamp) -> Vec<Value> {
    let mut conditions = tree::items(set, &["status", "conditions"]).to_vec();
    match failure {
        Some((reason, message)) => {
            let new = json!({"type": "ReplicaFailure", "status": "True", "reason": reason, "message": message});
            // Keep the first message of a persistent failure, or every retry would update the status.
            let known = object::find_condition(&conditions, "ReplicaFailure").map(|c| &c["reason"]);
            if known != Some(&new["reason"]) {
                object::set_condition(&mut conditions, new, &time::rfc3339(now));
            }
        }
        None => conditions.retain(|c| c["type"] != "ReplicaFailure"),
    }
    conditions
}

/// Compares two statuses, treating omitted counts as zero.
fn same(new: &Value, old: &Value) -> bool {
    let counts = ["replicas", "fullyLabeledReplicas", "readyReplicas", "availableReplicas", "observedGeneration"];
    let count = |status: &Value, field: &str| tree::int_at(status, &[field]).unwrap_or(0);
    counts.iter().chain(&["terminatingReplicas"]).all(|field| count(new, field) == count(old, field))
        && !old["replicas"].is_null()
        && tree::items(new, &["conditions"]) == tree::items(old, &["conditions"])
}
