//! The state machine: ShuttingDown (on request only), PoweringOff, Fenced, PoweringOn, and an end.
//! Those are the steps of repairs and of `spec.power`; [`sleep`] and [`install`] have their own.
//!
//! A pass either records a step or acts on the recorded one, so a new leader always finds what the old one was doing.

use std::time::Duration;

use bmc::{Action, Power};

use super::case::{Case, SETTLE};
use super::identity::WRONG_SERVER;
use super::{install, sleep};
use crate::fleet::kinds::{Cause, Health, PowerPolicy, Reason, Step, Taint, reason};

/// A repair that is needed again within this time has not helped.
const PROBATION: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Move {
    Wait,
    /// With the number of the attempt.
    Begin(Cause, Step, u32),
    Enter(Step),
    Order(Action),
    Taint,
    Untaint,
    /// Sets or removes the Node's annotation.
    Shutdown(bool),
    DeleteNode,
}

/// The error says why a move that is due cannot be made.
pub type Next = Result<Move, Reason>;

pub fn next(case: &Case<'_>) -> Next {
    let next = match case.machine.operation().map(|operation| (operation.cause, operation.step)) {
        Some((Cause::Sleep | Cause::Install, _)) if wants_off(case) => begin_request(case),
        Some((Cause::Sleep, _)) if install::is_wanted(case) => install::begin(case),
        Some((Cause::Sleep, step)) => sleep::next(case, step),
        Some((Cause::Install, step)) => install::next(case, step),
        // Whoever has deleted the Node has taken over.
        _ if is_repair(case) && case.node.is_none() => Ok(Move::Enter(Step::Cancelled)),
        Some((_, Step::ShuttingDown)) => shutting_down(case),
        Some((_, Step::PoweringOff)) => powering_off(case, Move::Enter(Step::Fenced)),
        Some((_, Step::Fenced)) => fenced(case),
        Some((_, Step::PoweringOn)) => powering_on(case),
        _ if case.machine.step() == Some(Step::Failed) && case.is_ready() => Ok(Move::Enter(Step::Succeeded)),
        _ => idle(case),
    };
    if case.machine.spec.paused && next != Ok(Move::Wait) {
        return Err(reason("Paused", "spec.paused is set"));
    }
    next
}

fn is_repair(case: &Case<'_>) -> bool {
    case.machine.operation().is_some() && !case.machine.is_excused()
}

fn wants_off(case: &Case<'_>) -> bool {
    case.machine.spec.power == PowerPolicy::Off
}

fn idle(case: &Case<'_>) -> Next {
    if case.is_ready() && case.node.is_some_and(|node| node.taint == Some(Taint::Ours)) {
        return Ok(Move::Untaint);
    }
    if wants_off(case) {
        return begin_request(case);
    }
    if install::is_wanted(case) {
        return install::begin(case);
    }
    if sleep::is_wanted(case) && case.is_ready() {
        return sleep::begin(case);
    }
    // The order has outlived its operation, as when the cache showed it late. Somebody must start the server again.
    if case.node.is_some_and(|node| node.is_told_to_shut_down && (case.is_ready() || node.is_shutting_down))
        && case.machine.cause() == Some(Cause::Sleep)
    {
        return Ok(Move::Enter(Step::PoweringOn));
    }
    let failed = case.machine.cause().filter(|_| case.machine.step() == Some(Step::Failed));
    let repair = if failed == Some(Cause::Repair) { Ok(Move::Wait) } else { begin_repair(case) };
    // Another operation may have replaced its sleep, as for an order to erase that was then withdrawn.
    let is_missed = case.machine.should_wake && case.node.is_none() && !case.machine.is_provisioning();
    let is_awaited = is_missed || (failed == Some(Cause::Sleep) && !sleep::is_wanted(case));
    let wants_on = case.machine.spec.power == PowerPolicy::On || is_awaited;
    if wants_on && !case.is_ready() { or_power_on(case, repair) } else { repair }
}

fn begin_request(case: &Case<'_>) -> Next {
    case.may_power_off().map(|()| Move::Begin(Cause::Request, Step::ShuttingDown, 0))
}

fn begin_repair(case: &Case<'_>) -> Next {
    if !case.has_lasted(case.memory.unready_since, case.policy().map_or(Duration::ZERO, |policy| policy.after)) {
        return Ok(Move::Wait);
    }
    case.may_repair()?;
    let last = case.machine.status.last_operation.as_ref();
    let recent = last.filter(|last| last.step == Step::PoweringOn || !case.fleet.is_older(&last.since, PROBATION));
    Ok(Move::Begin(Cause::Repair, Step::PoweringOff, recent.map_or(0, |last| last.attempts) + 1))
}

/// A repair goes first, since the pods of a server that cannot start must move too.
pub fn or_power_on(case: &Case<'_>, repair: Next) -> Next {
    match &case.control {
        _ if matches!(repair, Ok(Move::Begin(..))) => repair,
        _ if case.machine.wakes_on_lan() => Ok(Move::Order(Action::On)),
        // A lesser doubt does not keep a server off.
        Err(fault) if fault.name == WRONG_SERVER || case.memory.power().is_none() => Err(fault.clone()),
        _ if case.reads(Power::Off) => Ok(Move::Order(Action::On)),
        _ if case.reads(Power::Changing) && case.is_steady_for(SETTLE) => {
            repair.and(Err(reason("NotConfirmed", "the BMC reports neither On nor Off")))
        }
        _ => repair,
    }
}

fn shutting_down(case: &Case<'_>) -> Next {
    if !wants_off(case) {
        return Ok(turn_back(case));
    }
    if case.reads(Power::Off) {
        return Ok(Move::Enter(Step::PoweringOff));
    }
    case.may_power_off()?;
    let is_late = case.has_lasted(case.memory.shutdown_since, SETTLE);
    Ok(if is_late { Move::Enter(Step::PoweringOff) } else { Move::Order(Action::SoftOff) })
}

/// Makes the move `confirmed` once the BMC and the Node agree that the server is off.
fn powering_off(case: &Case<'_>, confirmed: Move) -> Next {
    let is_wanted = wants_off(case) || (is_repair(case) && !case.is_ready());
    if !is_wanted {
        return Ok(turn_back(case));
    }
    if case.memory.has_obeyed() {
        case.is_beyond_doubt()?;
        if case.node.is_some_and(|node| node.health != Health::Silent) {
            return wait_for(case, reason("StillRunning", "the BMC reports Off, but the kubelet still reports too"));
        }
        return Ok(if case.memory.is_fresh(case.fleet.now) { confirmed } else { Move::Wait });
    }
    let allowed = if wants_off(case) { case.may_power_off() } else { case.may_repair() };
    allowed.map(|()| Move::Order(Action::ForceOff))
}

/// An order cannot be recalled, so the operation stays open until it is clear what became of it.
pub fn turn_back(case: &Case<'_>) -> Move {
    match (case.reads(Power::Off), case.has_settled()) {
        (true, _) => Move::Enter(Step::PoweringOn),
        (false, true) => Move::Enter(Step::Cancelled),
        (false, false) => Move::Wait,
    }
}

fn wait_for(case: &Case<'_>, overdue: Reason) -> Next {
    if case.has_settled() { Err(overdue) } else { Ok(Move::Wait) }
}

fn fenced(case: &Case<'_>) -> Next {
    if case.node.is_some_and(|node| node.taint.is_none()) {
        return powering_off(case, Move::Taint);
    }
    let is_evacuated = case.memory.is_evacuated();
    if (case.node.is_none() || is_evacuated == Some(true)) && !wants_off(case) {
        let attempts = case.machine.operation().map_or(0, |operation| operation.attempts);
        let is_hopeless = case.policy().is_some_and(|policy| attempts > policy.retries + 1);
        let step = if is_hopeless { Step::Failed } else { Step::PoweringOn };
        return Ok(if case.reads(Power::Off) || case.has_settled() { Move::Enter(step) } else { Move::Wait });
    }
    // An earlier order, the return of mains power or a hand can start it.
    if !case.reads(Power::Off) {
        return case.may_power_off().map(|()| Move::Order(Action::ForceOff));
    }
    if wants_off(case) || is_evacuated.is_none() {
        return Ok(Move::Wait);
    }
    wait_for(case, reason("NotEvacuated", "pods or VolumeAttachments have not left the Node"))
}

fn powering_on(case: &Case<'_>) -> Next {
    if wants_off(case) {
        return begin_request(case);
    }
    // A Node stays Ready for a while without power.
    let is_on = case.reads(Power::On);
    if (case.is_ready() && (is_on || case.has_lasted(case.memory.step_since, SETTLE))) || (case.node.is_none() && is_on)
    {
        return Ok(Move::Enter(Step::Succeeded));
    }
    let boot = case.boot_time();
    or_power_on(case, if case.has_lasted(case.memory.step_since, boot) { begin_repair(case) } else { Ok(Move::Wait) })
}
