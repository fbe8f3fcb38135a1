//! Statuses, and the Events that tell of their changes.

use std::time::Duration;

use apimachinery::time::rfc3339;

use super::Fleet;
use super::case::{Case, NOT_READ, SETTLE};
use super::identity::{self, SHARED_UUID};
use super::limits::Limits;
use super::steps::{Move, Next};
use crate::fleet::kinds::{Cause, Condition, Operation, Pool, PoolStatus, PowerStatus, Reason, Status, Step, reason};

/// Writing every reading would cost a large cluster many writes a second.
const READ_TIME_INTERVAL: Duration = Duration::from_secs(600);
/// Reasons that are a choice or a passing state, and so get no Event.
const QUIET: [&str; 6] = ["NoBMC", "WakeOnLAN", "NoPolicy", "NoMACs", "NoNode", "NodeNotReady"];

/// Its type, and what it says.
pub type Event = (&'static str, Reason);

pub fn of_machine(case: &Case<'_>, next: &Next) -> (Status, Vec<Event>) {
    let mut status = case.machine.status.clone();
    let mut events = Vec::new();
    if let Some(operation) = operation(case, next) {
        events.push(announce(&operation));
        status.last_operation = Some(operation);
    }
    let node = case.node.filter(|node| identity::mismatch(case.machine, node).is_none());
    status.node_name = node.map(|node| node.name.clone());
    status.pool = case.pool.map(|pool| pool.metadata.name.clone());
    // A Node that registers again lacks its label for a moment, so this is never taken back.
    status.control_plane |= case.node.is_some_and(|node| node.is_control_plane);
    if let Some(node) = node {
        status.hardware.clone_from(&node.hardware);
    }
    status.power = power(case);
    let is_tainted = case.node.is_some_and(|node| node.taint.is_some());
    let phase = match status.last_operation.as_ref().map(|operation| operation.step) {
        Some(Step::Failed) => "Failed",
        Some(Step::Fenced | Step::PoweringOn) if case.machine.is_excused() => "Asleep",
        Some(Step::Fenced) => "Fenced",
        Some(Step::PoweringOff | Step::PoweringOn) if is_tainted => "Fenced",
        _ if node.is_some() => "Running",
        _ => "Available",
    };
    phase.clone_into(&mut status.phase);
    let ready = match node {
        Some(_) if case.is_ready() => Ok(reason("NodeReady", "")),
        Some(_) => Err(reason("NodeNotReady", "its Node is not Ready")),
        None => Err(reason("NoNode", "it has no Node")),
    };
    for (kind, good, verdict) in [
        ("Ready", true, ready),
        ("Identified", true, case.identity.clone()),
        ("PowerControl", true, case.control.clone().map(|()| reason("Verified", ""))),
        ("Blocked", false, obstacle(case, next).map_or_else(|| Ok(reason("None", "")), Err)),
    ] {
        events.extend(set(&mut status.conditions, kind, good, verdict, case.fleet));
    }
    events.dedup();
    (status, events)
}

pub fn of_pool(fleet: &Fleet, pool: &Pool, limits: &Limits<'_>) -> (PoolStatus, Vec<Event>) {
    let count = limits.count(pool);
    let mut conditions = pool.status.conditions.clone();
    let verdict = limits.judge_pool(pool).map(|()| reason("Allowed", ""));
    let events = Vec::from_iter(set(&mut conditions, "RepairAllowed", true, verdict, fleet));
    (PoolStatus { machines: count.machines, unhealthy: count.unhealthy, conditions }, events)
}

fn obstacle(case: &Case<'_>, next: &Next) -> Option<Reason> {
    let Ok(Move::Order(action)) = next else { return next.clone().err() };
    let is_switching = matches!(case.machine.step(), Some(Step::PoweringOff | Step::PoweringOn));
    let is_late = is_switching && case.has_lasted(case.memory.step_since, SETTLE);
    let ignored = is_late.then(|| reason("NotConfirmed", format!("the BMC has not followed the order {action:?}")));
    case.memory.refusal.clone().or(ignored)
}

fn operation(case: &Case<'_>, next: &Next) -> Option<Operation> {
    let (cause, step, attempts) = match *next {
        Ok(Move::Begin(Cause::Repair, attempts)) => (Cause::Repair, Step::PoweringOff, attempts),
        Ok(Move::Begin(Cause::Request, attempts)) => (Cause::Request, Step::ShuttingDown, attempts),
        Ok(Move::Enter(step)) => case.machine.status.last_operation.as_ref().map(|it| (it.cause, step, it.attempts))?,
        _ => return None,
    };
    Some(Operation { cause, step, since: rfc3339(case.fleet.time), attempts })
}

fn announce(operation: &Operation) -> Event {
    let (kind, name, message) = match (operation.step, operation.cause) {
        (Step::ShuttingDown, _) => ("Normal", "ShuttingDown", "spec.power is Off"),
        (Step::PoweringOff, Cause::Repair) => ("Warning", "Repairing", "the Node stays unready, so its power is cut"),
        (Step::PoweringOff, Cause::Request) => ("Normal", "PoweringOff", "making sure that it is off"),
        (Step::Fenced, _) => ("Normal", "Fenced", "it is confirmed off, so its pods and volumes may move"),
        (Step::PoweringOn, _) => ("Normal", "PoweringOn", "starting it again"),
        (Step::Succeeded, _) => ("Normal", "Returned", "it runs again"),
        (Step::Cancelled, _) => ("Normal", "Cancelled", "it no longer needs to be powered off"),
        (Step::Failed, _) => ("Warning", "RepairFailed", "repairs have not helped; only spec.power On starts it again"),
    };
    (kind, reason(name, message))
}

fn power(case: &Case<'_>) -> Option<PowerStatus> {
    case.machine.spec.bmc.as_ref()?;
    let old = case.machine.status.power.clone();
    let Some(read_at) = case.memory.read_at() else { return old };
    let state = case.memory.power().map_or_else(|| "Unknown".to_owned(), |power| format!("{power:?}"));
    let is_due = |time| case.memory.is_fresh(case.fleet.now) && case.fleet.is_older(time, READ_TIME_INTERVAL);
    let read_time = match &old {
        Some(old) if old.state == state && !is_due(&old.read_time) => old.read_time.clone(),
        _ => rfc3339(case.fleet.time - (case.fleet.now - read_at)),
    };
    Some(PowerStatus { state, read_time, contradicted: case.is_contradicted })
}

/// Sets a condition whose status is `good` if the verdict is. Returns a warning of a new fault.
fn set(
    conditions: &mut Vec<Condition>,
    kind: &str,
    good: bool,
    verdict: Result<Reason, Reason>,
    fleet: &Fleet,
) -> Option<Event> {
    let status = if verdict.is_ok() == good { "True" } else { "False" };
    let (Ok(why) | Err(why)) = &verdict;
    if why.name == NOT_READ {
        return None;
    }
    if conditions.iter().all(|condition| condition.kind != kind) {
        conditions.push(Condition { kind: kind.to_owned(), ..Condition::default() });
    }
    let condition = conditions.iter_mut().find(|condition| condition.kind == kind)?;
    if condition.status != status {
        (condition.status, condition.last_transition_time) = (status.to_owned(), rfc3339(fleet.time));
    }
    condition.message.clone_from(&why.message);
    let is_new = std::mem::replace(&mut condition.reason, why.name.to_owned()) != why.name;
    let is_fault = why.name == SHARED_UUID || (verdict.is_err() && !QUIET.contains(&why.name));
    (is_new && is_fault).then(|| ("Warning", why.clone()))
}
