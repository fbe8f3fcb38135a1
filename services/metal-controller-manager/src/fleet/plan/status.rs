//! Statuses, and the Events that tell of their changes.

use std::time::Duration;

use apimachinery::time::rfc3339;

use super::case::{Case, NOT_READ, SETTLE};
use super::identity::{self, SHARED_UUID};
use super::limits::Limits;
use super::memory::NO_NETWORK_BOOT;
use super::steps::{Move, Next};
use super::{Fleet, phase};
use crate::fleet::kinds::{Cause, Condition, Operation, Pool, PoolStatus, PowerStatus, Reason, Status, Step, reason};

/// Writing every reading would cost a large cluster many writes a second.
const READ_TIME_INTERVAL: Duration = Duration::from_secs(600);
/// Reasons that are a choice or a passing state, and so get no Event.
const QUIET: [&str; 5] = ["NoBMC", "WakeOnLAN", "NoPolicy", "NoMACs", "Provisioning"];

/// Its type, and what it says.
pub type Event = (&'static str, Reason);

pub fn of_machine(case: &Case<'_>, next: &Next) -> (Status, Vec<Event>) {
    let mut status = case.machine.status.clone();
    let mut events = Vec::new();
    if let Some(operation) = operation(case, next) {
        events.push(phase::announce(&operation));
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
    let (phase, ready) = phase::of(case, &status);
    phase.clone_into(&mut status.phase);
    // Whatever changes this one has an Event of its own.
    set(&mut status.conditions, "Ready", true, ready, case.fleet);
    for (kind, good, verdict) in [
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
    let Ok(Move::Order(action)) = next else {
        // The server was started all the same, but this may be why it is not found.
        let refusal = case.memory.refusal.as_ref().filter(|why| why.name == NO_NETWORK_BOOT);
        return next.as_ref().err().or(refusal).cloned();
    };
    let is_switching = matches!(case.machine.step(), Some(Step::PoweringOff | Step::PoweringOn))
        || case.machine.cause() == Some(Cause::Sleep);
    let is_late = is_switching && !case.machine.wakes_on_lan() && case.has_lasted(case.memory.step_since, SETTLE);
    let ignored = is_late.then(|| reason("NotConfirmed", format!("the BMC has not followed the order {action:?}")));
    case.memory.refusal.clone().or(ignored)
}

fn operation(case: &Case<'_>, next: &Next) -> Option<Operation> {
    let (machine, since) = (case.machine, || rfc3339(case.fleet.time));
    match *next {
        Ok(Move::Begin(cause, step, attempts)) => {
            let erase = machine.spec.erase.clone().filter(|_| cause == Cause::Install);
            Some(Operation { cause, step, since: since(), attempts, erase })
        }
        Ok(Move::Enter(step)) => Some(Operation { step, since: since(), ..machine.status.last_operation.clone()? }),
        _ => None,
    }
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
