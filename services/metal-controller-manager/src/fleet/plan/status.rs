//! Statuses, and the Events that tell of their changes.

use std::time::Duration;

use apimachinery::time::rfc3339;

use super::context::{MachineContext, NOT_READ, SETTLE};
use super::identity::{self, SHARED_UUID};
use super::limits::Limits;
use super::observed::NO_NETWORK_BOOT;
use super::steps::{Decision, Next};
use super::{Snapshot, phase};
use crate::fleet::kinds::{
    Cause, Condition, Operation, OperationStep, Pool, PoolStatus, PowerStatus, Reason, Status, reason,
};

/// Writing every reading would cost a large cluster many writes a second.
const READ_TIME_INTERVAL: Duration = Duration::from_secs(600);
/// Reasons that are a choice or a passing state, and so get no Event.
const QUIET: [&str; 5] = ["NoBMC", "WakeOnLAN", "NoPolicy", "NoMACs", "Provisioning"];

/// Its type, and what it says.
pub type Event = (&'static str, Reason);

pub fn of_machine(context: &MachineContext<'_>, next: &Next) -> (Status, Vec<Event>) {
    let mut status = context.machine.status.clone();
    let mut events = Vec::new();
    if let Some(operation) = operation(context, next) {
        events.push(phase::announce(&operation));
        status.last_operation = Some(operation);
    }
    let node = context.node.filter(|node| identity::mismatch(context.machine, node).is_none());
    status.node_name = node.map(|node| node.name.clone());
    status.pool = context.pool.map(|pool| pool.metadata.name.clone());
    // A Node that registers again lacks its label for a moment, so this is never taken back.
    status.control_plane |= context.node.is_some_and(|node| node.is_control_plane);
    if let Some(node) = node {
        status.hardware.clone_from(&node.hardware);
    }
    status.power = power(context);
    let (phase, ready) = phase::of(context, &status);
    phase.clone_into(&mut status.phase);
    // Whatever changes this one has an Event of its own.
    set(&mut status.conditions, "Ready", true, ready, context.fleet);
    for (kind, good, verdict) in [
        ("Identified", true, context.identity.clone()),
        ("PowerControl", true, context.control.clone().map(|()| reason("Verified", ""))),
        ("Blocked", false, obstacle(context, next).map_or_else(|| Ok(reason("None", "")), Err)),
    ] {
        events.extend(set(&mut status.conditions, kind, good, verdict, context.fleet));
    }
    events.dedup();
    (status, events)
}

pub fn of_pool(fleet: &Snapshot, pool: &Pool, limits: &Limits<'_>) -> (PoolStatus, Vec<Event>) {
    let count = limits.count(pool);
    let mut conditions = pool.status.conditions.clone();
    let verdict = limits.check_pool(pool).map(|()| reason("Allowed", ""));
    let events = Vec::from_iter(set(&mut conditions, "RepairAllowed", true, verdict, fleet));
    (PoolStatus { machines: count.machines, unhealthy: count.unhealthy, conditions }, events)
}

fn obstacle(context: &MachineContext<'_>, next: &Next) -> Option<Reason> {
    let Ok(Decision::Order(action)) = next else {
        // The server was started all the same, but this may be why it is not found.
        let refusal = context.memory.refusal.as_ref().filter(|why| why.name == NO_NETWORK_BOOT);
        return next.as_ref().err().or(refusal).cloned();
    };
    let is_switching = matches!(context.machine.step(), Some(OperationStep::PoweringOff | OperationStep::PoweringOn))
        || context.machine.cause() == Some(Cause::Sleep);
    let is_late =
        is_switching && !context.machine.wakes_on_lan() && context.has_lasted(context.memory.step_since, SETTLE);
    let ignored = is_late.then(|| reason("NotConfirmed", format!("the BMC has not followed the order {action:?}")));
    context.memory.refusal.clone().or(ignored)
}

fn operation(context: &MachineContext<'_>, next: &Next) -> Option<Operation> {
    let (machine, since) = (context.machine, || rfc3339(context.fleet.time));
    match *next {
        Ok(Decision::Begin(cause, step, attempts)) => {
            let erase = machine.spec.erase.clone().filter(|_| cause == Cause::Install);
            Some(Operation { cause, step, since: since(), attempts, erase })
        }
        Ok(Decision::Enter(step)) => Some(Operation { step, since: since(), ..machine.status.last_operation.clone()? }),
        _ => None,
    }
}

fn power(context: &MachineContext<'_>) -> Option<PowerStatus> {
    context.machine.spec.bmc.as_ref()?;
    let old = context.machine.status.power.clone();
    let Some(read_at) = context.memory.read_at() else { return old };
    let state = context.memory.power().map_or_else(|| "Unknown".to_owned(), |power| format!("{power:?}"));
    let is_due = |time| context.memory.is_fresh(context.fleet.now) && context.fleet.is_older(time, READ_TIME_INTERVAL);
    let read_time = match &old {
        Some(old) if old.state == state && !is_due(&old.read_time) => old.read_time.clone(),
        _ => rfc3339(context.fleet.time - (context.fleet.now - read_at)),
    };
    Some(PowerStatus { state, read_time, contradicted: context.is_contradicted })
}

/// Sets a condition whose status is `good` if the verdict is. Returns a warning of a new fault.
fn set(
    conditions: &mut Vec<Condition>,
    kind: &str,
    good: bool,
    verdict: Result<Reason, Reason>,
    fleet: &Snapshot,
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
