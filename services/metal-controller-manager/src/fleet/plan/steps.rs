//! The state machine: ShuttingDown (on request only), PoweringOff, Fenced, PoweringOn, and an end.
//! Those are the steps of repairs and of `spec.power`; [`sleep`] and [`install`] have their own.
//!
//! A pass either records a step or acts on the recorded one, so a new leader always finds what the old one was doing.

use std::time::Duration;

use bmc::{Action, Power};

use super::context::{MachineContext, SETTLE};
use super::identity::WRONG_SERVER;
use super::{install, sleep};
use crate::fleet::kinds::{Cause, Health, OperationStep, PowerPolicy, Reason, TaintOwner, reason};

/// A repair that is needed again within this time has not helped.
const PROBATION: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Decision {
    Wait,
    /// With the number of the attempt.
    Begin(Cause, OperationStep, u32),
    Enter(OperationStep),
    Order(Action),
    Taint,
    Untaint,
    /// Sets or removes the Node's annotation.
    Shutdown(bool),
    DeleteNode,
}

/// The error says why a move that is due cannot be made.
pub type Next = Result<Decision, Reason>;

pub fn next(context: &MachineContext<'_>) -> Next {
    let next = match context.machine.operation().map(|operation| (operation.cause, operation.step)) {
        Some((Cause::Sleep | Cause::Install, _)) if wants_off(context) => begin_request(context),
        Some((Cause::Sleep, _)) if install::is_wanted(context) => install::begin(context),
        Some((Cause::Sleep, step)) => sleep::next(context, step),
        Some((Cause::Install, step)) => install::next(context, step),
        // Whoever has deleted the Node has taken over.
        _ if is_repair(context) && context.node.is_none() => Ok(Decision::Enter(OperationStep::Cancelled)),
        Some((_, OperationStep::ShuttingDown)) => shutting_down(context),
        Some((_, OperationStep::PoweringOff)) => powering_off(context, Decision::Enter(OperationStep::Fenced)),
        Some((_, OperationStep::Fenced)) => fenced(context),
        Some((_, OperationStep::PoweringOn)) => powering_on(context),
        _ if context.machine.step() == Some(OperationStep::Failed) && context.is_ready() => {
            Ok(Decision::Enter(OperationStep::Succeeded))
        }
        _ => idle(context),
    };
    if context.machine.spec.paused && next != Ok(Decision::Wait) {
        return Err(reason("Paused", "spec.paused is set"));
    }
    next
}

fn is_repair(context: &MachineContext<'_>) -> bool {
    context.machine.operation().is_some() && !context.machine.is_planned_outage()
}

fn wants_off(context: &MachineContext<'_>) -> bool {
    context.machine.spec.power == PowerPolicy::Off
}

fn idle(context: &MachineContext<'_>) -> Next {
    if context.is_ready() && context.node.is_some_and(|node| node.taint == Some(TaintOwner::Ours)) {
        return Ok(Decision::Untaint);
    }
    if wants_off(context) {
        return begin_request(context);
    }
    if install::is_wanted(context) {
        return install::begin(context);
    }
    if sleep::is_wanted(context) && context.is_ready() {
        return sleep::begin(context);
    }
    // The order has outlived its operation, as when the cache showed it late. Somebody must start the server again.
    if context.node.is_some_and(|node| node.is_shutdown_requested && (context.is_ready() || node.is_shutting_down))
        && context.machine.cause() == Some(Cause::Sleep)
    {
        return Ok(Decision::Enter(OperationStep::PoweringOn));
    }
    let failed = context.machine.cause().filter(|_| context.machine.step() == Some(OperationStep::Failed));
    let repair = if failed == Some(Cause::Repair) { Ok(Decision::Wait) } else { begin_repair(context) };
    // Another operation may have replaced its sleep, as for an order to erase that was then withdrawn.
    let is_missed = context.machine.should_wake && context.node.is_none() && !context.machine.is_provisioning();
    let is_awaited = is_missed || (failed == Some(Cause::Sleep) && !sleep::is_wanted(context));
    let wants_on = context.machine.spec.power == PowerPolicy::On || is_awaited;
    if wants_on && !context.is_ready() { or_power_on(context, repair) } else { repair }
}

fn begin_request(context: &MachineContext<'_>) -> Next {
    context.may_power_off().map(|()| Decision::Begin(Cause::Request, OperationStep::ShuttingDown, 0))
}

fn begin_repair(context: &MachineContext<'_>) -> Next {
    if !context.has_lasted(context.memory.unready_since, context.policy().map_or(Duration::ZERO, |policy| policy.after))
    {
        return Ok(Decision::Wait);
    }
    context.may_repair()?;
    let last = context.machine.status.last_operation.as_ref();
    let recent =
        last.filter(|last| last.step == OperationStep::PoweringOn || !context.fleet.is_older(&last.since, PROBATION));
    Ok(Decision::Begin(Cause::Repair, OperationStep::PoweringOff, recent.map_or(0, |last| last.attempts) + 1))
}

/// A repair goes first, since the pods of a server that cannot start must move too.
pub fn or_power_on(context: &MachineContext<'_>, repair: Next) -> Next {
    match &context.control {
        _ if matches!(repair, Ok(Decision::Begin(..))) => repair,
        _ if context.machine.wakes_on_lan() => Ok(Decision::Order(Action::On)),
        // A lesser doubt does not keep a server off.
        Err(fault) if fault.name == WRONG_SERVER || context.memory.power().is_none() => Err(fault.clone()),
        _ if context.reads(Power::Off) => Ok(Decision::Order(Action::On)),
        _ if context.reads(Power::Changing) && context.is_steady_for(SETTLE) => {
            repair.and(Err(reason("NotConfirmed", "the BMC reports neither On nor Off")))
        }
        _ => repair,
    }
}

fn shutting_down(context: &MachineContext<'_>) -> Next {
    if !wants_off(context) {
        return Ok(turn_back(context));
    }
    if context.reads(Power::Off) {
        return Ok(Decision::Enter(OperationStep::PoweringOff));
    }
    context.may_power_off()?;
    let is_late = context.has_lasted(context.memory.shutdown_since, SETTLE);
    Ok(if is_late { Decision::Enter(OperationStep::PoweringOff) } else { Decision::Order(Action::SoftOff) })
}

/// Makes the move `confirmed` once the BMC and the Node agree that the server is off.
fn powering_off(context: &MachineContext<'_>, confirmed: Decision) -> Next {
    let is_wanted = wants_off(context) || (is_repair(context) && !context.is_ready());
    if !is_wanted {
        return Ok(turn_back(context));
    }
    if context.memory.power_off_confirmed() {
        context.verify_identity()?;
        if context.node.is_some_and(|node| node.health != Health::Unknown) {
            return wait_for(context, reason("StillRunning", "the BMC reports Off, but the kubelet still reports too"));
        }
        return Ok(if context.memory.is_fresh(context.fleet.now) { confirmed } else { Decision::Wait });
    }
    let allowed = if wants_off(context) { context.may_power_off() } else { context.may_repair() };
    allowed.map(|()| Decision::Order(Action::ForceOff))
}

/// An order cannot be recalled, so the operation stays open until it is clear what became of it.
pub fn turn_back(context: &MachineContext<'_>) -> Decision {
    match (context.reads(Power::Off), context.has_settled()) {
        (true, _) => Decision::Enter(OperationStep::PoweringOn),
        (false, true) => Decision::Enter(OperationStep::Cancelled),
        (false, false) => Decision::Wait,
    }
}

fn wait_for(context: &MachineContext<'_>, overdue: Reason) -> Next {
    if context.has_settled() { Err(overdue) } else { Ok(Decision::Wait) }
}

fn fenced(context: &MachineContext<'_>) -> Next {
    if context.node.is_some_and(|node| node.taint.is_none()) {
        return powering_off(context, Decision::Taint);
    }
    let is_evacuated = context.memory.is_evacuated();
    if (context.node.is_none() || is_evacuated == Some(true)) && !wants_off(context) {
        let attempts = context.machine.operation().map_or(0, |operation| operation.attempts);
        let is_hopeless = context.policy().is_some_and(|policy| attempts > policy.retries + 1);
        let step = if is_hopeless { OperationStep::Failed } else { OperationStep::PoweringOn };
        return Ok(if context.reads(Power::Off) || context.has_settled() {
            Decision::Enter(step)
        } else {
            Decision::Wait
        });
    }
    // An earlier order, the return of mains power or a hand can start it.
    if !context.reads(Power::Off) {
        return context.may_power_off().map(|()| Decision::Order(Action::ForceOff));
    }
    if wants_off(context) || is_evacuated.is_none() {
        return Ok(Decision::Wait);
    }
    wait_for(context, reason("NotEvacuated", "pods or VolumeAttachments have not left the Node"))
}

fn powering_on(context: &MachineContext<'_>) -> Next {
    if wants_off(context) {
        return begin_request(context);
    }
    // A Node stays Ready for a while without power.
    let is_on = context.reads(Power::On);
    if (context.is_ready() && (is_on || context.has_lasted(context.memory.step_since, SETTLE)))
        || (context.node.is_none() && is_on)
    {
        return Ok(Decision::Enter(OperationStep::Succeeded));
    }
    let boot = context.boot_time();
    or_power_on(
        context,
        if context.has_lasted(context.memory.step_since, boot) { begin_repair(context) } else { Ok(Decision::Wait) },
    )
}
