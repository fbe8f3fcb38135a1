//! Compares the outcome of a pass with a Machine and its Node. Taints follow from the stage, so none is left behind.

use std::sync::Arc;

use apimachinery::time::rfc3339;
use serde_json::{Value, json};

use super::Snapshot;
use super::context::{FAILED, MachineContext, ScalingState};
use crate::autoscaler::kinds::{CANDIDATE, CachedMachine, TO_BE_DELETED};
use crate::fleet::kinds::{Reason, reason};

/// The value of our taints, which tells them from those of upstream's autoscaler.
const MARK: &str = "corten";

/// Merge patches, in this order, each only if all before it has succeeded and its object has not changed.
pub struct Write {
    pub member: Arc<CachedMachine>,
    pub node: Option<Value>,
    /// The Node must have no pods to drain.
    pub must_be_empty: bool,
    pub status: Option<Value>,
    /// With its type.
    pub event: Option<(&'static str, Reason)>,
    pub is_urgent: bool,
}

pub fn of(fleet: &Snapshot, case: &MachineContext<'_>) -> Option<Write> {
    let member = case.member;
    let (is_released, is_paused) = (case.pool.is_none() && case.is_awake(), member.machine.spec.paused);
    let is_tainted = case.node.is_some_and(|node| node.has_taint(CANDIDATE) || node.has_taint(TO_BE_DELETED));
    // The status comes before the taints and goes after them, unless the Machine is deleted and made again.
    let is_marked =
        |taint: &Value| taint["value"] == MARK && (taint["key"] == CANDIDATE || taint["key"] == TO_BE_DELETED);
    let is_ours = member.status.is_some() || case.node.is_some_and(|node| node.taints.iter().any(is_marked));
    if is_released && (!is_ours || (is_paused && is_tainted)) {
        return None;
    }
    let restores = case.needs_restoring();
    let sleep = case.stage() == ScalingState::Asleep || case.record.is_some();
    let why = if case.record.is_some() { reason("Asleep", "it wakes when a pod needs it") } else { case.why.clone() };
    let is_new = !member.says(why.name) || sleep != member.machine.should_sleep;
    let mut status = Value::Null;
    if is_released {
        status["autoscaler"] = Value::Null;
    } else if is_new {
        status["autoscaler"] =
            json!({"sleep": sleep, "since": rfc3339(fleet.time), "reason": why.name, "message": why.message});
    } else if member.status.as_ref().is_some_and(|old| old.message != why.message) {
        status["autoscaler"] = json!({"message": why.message});
    }
    if restores {
        status["lastNode"] = json!({"restored": true});
    } else if case.record.is_some() || (case.is_awake() && member.last_node.is_some()) {
        status["lastNode"] = case.record.clone().unwrap_or_default();
    }
    // An empty patch still proves that the Node is as the pass saw it.
    let must_be_current = is_released || restores || case.record.is_some();
    let node = (is_ours && (restores || !is_paused)).then(|| node_patch(case, must_be_current)).flatten();
    let event = is_new.then(|| event(case)).flatten();
    (node.is_some() || !status.is_null()).then(|| Write {
        member: Arc::clone(member),
        node,
        must_be_empty: case.record.is_some(),
        status: (!status.is_null()).then_some(status),
        is_urgent: restores || event.is_some(),
        event,
    })
}

fn node_patch(case: &MachineContext<'_>, even_if_empty: bool) -> Option<Value> {
    let (node, last) = (case.node?, case.member.last_node.as_ref());
    let is_shutting_down = last.is_some_and(|last| last.uid == node.uid)
        && (case.member.machine.should_sleep || case.member.machine.operation().is_some());
    let wanted = match case.stage() {
        ScalingState::Unneeded => Some((CANDIDATE, "PreferNoSchedule")),
        stage => (stage == ScalingState::Draining || is_shutting_down).then_some((TO_BE_DELETED, "NoSchedule")),
    };
    let mut taints = node.taints.clone();
    for key in [CANDIDATE, TO_BE_DELETED] {
        match wanted.filter(|(wanted, _)| *wanted == key) {
            None => taints.retain(|taint| taint["key"] != key),
            Some(_) if node.has_taint(key) => {}
            Some((_, effect)) => {
                taints.push(json!({"key": key, "value": MARK, "effect": effect}));
            }
        }
    }
    let (labels, lost) = last.filter(|_| case.needs_restoring()).map(|it| it.missing_from(node)).unwrap_or_default();
    taints.extend(lost);
    (even_if_empty || taints != node.taints)
        .then(|| json!({"metadata": {"resourceVersion": node.version, "labels": labels}, "spec": {"taints": taints}}))
}

fn event(case: &MachineContext<'_>) -> Option<(&'static str, Reason)> {
    let why = &case.why.message;
    Some(match case.stage() {
        ScalingState::Draining if case.record.is_some() => {
            ("Normal", reason("ScaleDown", "node removed by cluster autoscaler"))
        }
        ScalingState::Draining => ("Normal", reason("ScaleDown", "marked the node as toBeDeleted/unschedulable")),
        ScalingState::Waking => ("Normal", reason("ScaledUpGroup", format!("waking it: {why}"))),
        ScalingState::Lost => ("Warning", reason("ScaleUpTimedOut", why)),
        ScalingState::Unneeded if case.member.says("Draining") => {
            ("Warning", reason(FAILED, "a new leader undid the drain"))
        }
        ScalingState::Kept if case.member.says("Draining") => {
            ("Warning", reason(FAILED, format!("the drain is undone: {why}")))
        }
        _ => return None,
    })
}
