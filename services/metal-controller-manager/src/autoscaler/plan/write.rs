//! Computes the patches that bring a Machine and its Node in line with the state that a pass has decided on.
//!
//! The autoscaler's taints are derived from that state in every pass, so an interrupted drain cannot leave one behind.

use std::sync::Arc;

use apimachinery::Map;
use apimachinery::time::rfc3339;
use component_helpers::taints::Taint;
use serde_json::{Value, json};

use super::Snapshot;
use super::context::{MachineContext, SCALE_DOWN_FAILED, ScalingState, asleep_reason};
use crate::autoscaler::kinds::{CANDIDATE, CachedMachine, NodeDetails, TO_BE_DELETED};
use crate::fleet::reason::Event;

/// The value of this autoscaler's taints, which distinguishes them from the taints of upstream's autoscaler.
const TAINT_VALUE: &str = "corten";

/// The writes for one Machine. They are carried out in the order of the fields, and each one only if the previous ones
/// have succeeded. Both patches are merge patches that fail if their object has changed.
pub struct Write {
    pub machine: Arc<CachedMachine>,
    pub node_patch: Option<Value>,
    /// If true, the status is only patched if a fresh list shows that the Node has no pods left to drain.
    pub requires_empty_node: bool,
    pub status_patch: Option<Value>,
    pub event: Option<Event>,
    /// True if the write restores a woken Machine's Node, or has an Event because a wake-up or a drain has changed its
    /// state. Only a limited number of other writes are made in one pass, and the rest are postponed.
    pub is_urgent: bool,
}

/// Returns the writes for one Machine, or `None` if the Machine and its Node are already as they should be.
///
/// When a Machine goes to sleep (is powered off), `status.lastNode` records its Node. After the Machine wakes, its new
/// Node is *restored*: the Node gets the recorded labels and taints back.
pub fn for_machine(snapshot: &Snapshot, context: &MachineContext<'_>) -> Option<Write> {
    let machine = context.machine;
    let is_paused = machine.object.spec.paused;
    // If a running Machine is in no autoscaled pool, the autoscaler removes its own taints and `status.autoscaler`.
    let is_unmanaged = context.pool.is_none() && context.is_awake();
    let is_tainted = context.node.is_some_and(|node| node.has_taint(CANDIDATE) || node.has_taint(TO_BE_DELETED));
    // `machine.status()` returns `status.autoscaler`. That field is written before the first taint and removed after
    // the last one, so its presence shows that the taints belong to this autoscaler. A Machine that is deleted and
    // created again loses the field, so the taints are also recognized by their value.
    let owns_taints = machine.status().is_some() || context.node.is_some_and(has_own_taint);
    // The Node of a paused Machine must not be changed, and `status.autoscaler` must stay for as long as the taints do.
    let must_postpone_cleanup = is_paused && is_tainted;
    let has_nothing_to_clean_up = !owns_taints;
    if is_unmanaged && (has_nothing_to_clean_up || must_postpone_cleanup) {
        return None;
    }
    let needs_restoring = context.needs_restoring();
    let goes_to_sleep = context.new_last_node.is_some();
    let sleep = context.state() == ScalingState::Asleep || goes_to_sleep;
    let reason = if goes_to_sleep { asleep_reason() } else { context.reason.clone() };
    let has_changed = !machine.has_reason(reason.name) || sleep != machine.object.should_sleep();
    let mut status = Value::Null;
    if is_unmanaged {
        status["autoscaler"] = Value::Null;
    } else if has_changed {
        status["autoscaler"] =
            json!({"sleep": sleep, "since": rfc3339(snapshot.time), "reason": reason.name, "message": reason.message});
    } else if machine.status().is_some_and(|old| old.message != reason.message) {
        status["autoscaler"] = json!({"message": reason.message});
    }
    if needs_restoring {
        status["lastNode"] = json!({"restored": true});
    } else if let Some(last_node) = &context.new_last_node {
        status["lastNode"] = last_node.clone();
    } else if context.is_awake() && machine.last_node.is_some() {
        status["lastNode"] = Value::Null;
    }
    let mut node_patch = None;
    if let Some(node) = context.node
        && owns_taints
        && (needs_restoring || !is_paused)
    {
        let taints = desired_taints(context, node);
        // In these three cases, the status patch is correct only if the cached Node is current. So the Node is patched
        // even if nothing changes, because that patch fails if the cached resource version is stale.
        let needs_current_node = is_unmanaged || needs_restoring || goes_to_sleep;
        if needs_current_node || taints != node.taints {
            let metadata = json!({"resourceVersion": node.resource_version, "labels": labels_to_add(context, node)});
            node_patch = Some(json!({"metadata": metadata, "spec": {"taints": taints}}));
        }
    }
    let status_patch = if status.is_null() { None } else { Some(status) };
    if node_patch.is_none() && status_patch.is_none() {
        return None;
    }
    let event = if has_changed { event_for_new_state(context) } else { None };
    Some(Write {
        machine: Arc::clone(machine),
        node_patch,
        requires_empty_node: goes_to_sleep,
        status_patch,
        is_urgent: needs_restoring || event.is_some(),
        event,
    })
}

fn has_own_taint(node: &NodeDetails) -> bool {
    let mut taints = node.node.taints.iter();
    taints.any(|taint| taint.value == TAINT_VALUE && (taint.key == CANDIDATE || taint.key == TO_BE_DELETED))
}

/// Returns the complete list of taints that the Node should have.
fn desired_taints(context: &MachineContext<'_>, node: &NodeDetails) -> Vec<Value> {
    let machine = context.machine;
    // A shutdown cannot be aborted. Even if the Machine is woken again, its old Node must stay tainted until the
    // shutdown has ended.
    let is_shutting_down = machine.last_node.as_ref().is_some_and(|last_node| last_node.uid == node.uid)
        && (machine.object.should_sleep() || machine.object.active_operation().is_some());
    let is_candidate = context.state() == ScalingState::Unneeded;
    let is_to_be_deleted = !is_candidate && (context.is_draining() || is_shutting_down);
    let mut taints = node.taints.clone();
    for (key, effect, is_wanted) in
        [(CANDIDATE, "PreferNoSchedule", is_candidate), (TO_BE_DELETED, "NoSchedule", is_to_be_deleted)]
    {
        if !is_wanted {
            taints.retain(|taint| Taint::read(taint).key != key);
        } else if !node.has_taint(key) {
            taints.push(json!({"key": key, "value": TAINT_VALUE, "effect": effect}));
        }
    }
    if let Some(last_node) = &machine.last_node
        && context.needs_restoring()
    {
        taints.extend(last_node.missing_taints(node));
    }
    taints
}

/// Returns the labels that a new Node gets back from the Node that its Machine had before it slept.
fn labels_to_add(context: &MachineContext<'_>, node: &NodeDetails) -> Map {
    match &context.machine.last_node {
        Some(last_node) if context.needs_restoring() => last_node.missing_labels(node),
        _ => Map::new(),
    }
}

/// Returns the Event for a Machine whose state has changed. The reasons are those of upstream's autoscaler.
fn event_for_new_state(context: &MachineContext<'_>) -> Option<Event> {
    let message = &context.reason.message;
    let was_draining = context.machine.has_reason("Draining");
    let event = match context.state() {
        ScalingState::Draining if context.new_last_node.is_some() => {
            Event::normal("ScaleDown", "node removed by cluster autoscaler")
        }
        ScalingState::Draining => Event::normal("ScaleDown", "marked the node as toBeDeleted/unschedulable"),
        ScalingState::Waking => Event::normal("ScaledUpGroup", format!("powering it on: {message}")),
        ScalingState::WakeTimedOut => Event::warning("ScaleUpTimedOut", message),
        ScalingState::Unneeded if was_draining => {
            Event::warning(SCALE_DOWN_FAILED, "the drain was canceled after a change of the autoscaler's leader")
        }
        ScalingState::Kept if was_draining => {
            Event::warning(SCALE_DOWN_FAILED, format!("the drain was canceled: {message}"))
        }
        _ => return None,
    };
    Some(event)
}
