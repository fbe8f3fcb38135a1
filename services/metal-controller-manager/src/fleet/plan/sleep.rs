//! The steps of the cause Sleep: ShuttingDown, PoweringOff (only if that hangs), Asleep, PoweringOn, and an end.
//!
//! The Node is deleted before Asleep is recorded. Any Node after that is a new one, which nobody has drained.

use bmc::{Action, Power};

use super::case::{Case, SETTLE};
use super::memory::WAKE_ON_LAN;
use super::steps::{Move, Next, or_power_on};
use crate::fleet::kinds::{Cause, Health, Node, PowerPolicy, Step, reason};

/// Without the autoscaler's taint, the wish is older than the Node, and pods may have come since.
pub fn is_wanted(case: &Case<'_>) -> bool {
    case.machine.should_sleep
        && case.machine.spec.power == PowerPolicy::Auto
        && !case.machine.status.control_plane
        && case.node.is_none_or(|node| node.is_to_be_deleted && !node.is_control_plane)
}

/// Only a server that can be started again, and whose BMC tells On from Off.
pub fn begin(case: &Case<'_>) -> Next {
    match case.is_beyond_doubt() {
        Err(fault) if fault.name != WAKE_ON_LAN => Err(fault),
        Ok(()) if !case.reads(Power::On) => Err(reason("Contradicted", "the Node is Ready, but the BMC is not at On")),
        _ => Ok(Move::Begin(Cause::Sleep, Step::ShuttingDown, 0)),
    }
}

pub fn next(case: &Case<'_>, step: Step) -> Next {
    match (step, case.node) {
        (Step::PoweringOn, _) => waking(case),
        _ if !is_wanted(case) => Ok(Move::Enter(Step::PoweringOn)),
        (Step::Asleep, Some(_)) => Ok(Move::Enter(Step::PoweringOn)),
        // It may register at any moment, or somebody is at its console.
        (Step::Asleep, None) if case.reads(Power::On) => Err(reason("Started", "it is on unasked, and is left on")),
        (Step::Asleep, None) => Ok(Move::Wait),
        (_, None) => Ok(Move::Enter(Step::Asleep)),
        (_, Some(node)) => shutting_down(case, step, node),
    }
}

fn shutting_down(case: &Case<'_>, step: Step, node: &Node) -> Next {
    if !node.is_told_to_shut_down {
        return Ok(Move::Shutdown(true));
    }
    let is_empty = case.memory.is_evacuated();
    let is_silent = node.health == Health::Silent;
    let seems_off = if case.machine.wakes_on_lan() {
        is_silent
    } else {
        case.is_beyond_doubt()?;
        case.reads(Power::Off) && (is_silent || node.is_shutting_down)
    };
    // The pods of a deleted Node start elsewhere, so if there are any, the BMC's word is not enough.
    let have_pods_ended = case.memory.has_seen_shutdown && is_silent && case.is_steady_for(SETTLE);
    let is_down = seems_off && (is_empty == Some(true) || have_pods_ended);
    if is_down && case.memory.is_fresh(case.fleet.now) {
        return Ok(Move::DeleteNode);
    }
    let is_cutting = step == Step::PoweringOff && !case.is_ready();
    if is_down || !(is_cutting || case.is_steady_for(SETTLE)) {
        return Ok(Move::Wait);
    }
    match is_empty {
        None => Ok(Move::Wait),
        Some(false) => Err(reason("NotEvacuated", "pods have come to the Node since it was drained")),
        _ if case.machine.wakes_on_lan() => Err(reason("StillRunning", "it does not shut down")),
        _ if case.is_ready() => Ok(Move::Order(Action::SoftOff)),
        _ if is_cutting => Ok(Move::Order(Action::ForceOff)),
        _ => Ok(Move::Enter(Step::PoweringOff)),
    }
}

/// A shutdown cannot be recalled, so a Node that was told is not back merely because it is Ready.
fn waking(case: &Case<'_>) -> Next {
    let is_ignored = case.is_ready() && case.is_steady_for(SETTLE);
    match case.node.filter(|node| node.is_told_to_shut_down) {
        Some(node) if node.is_shutting_down || is_ignored => Ok(Move::Shutdown(false)),
        None if case.is_ready() => Ok(Move::Enter(Step::Succeeded)),
        _ if !case.is_ready() && case.is_steady_for(case.boot_time()) => Ok(Move::Enter(Step::Failed)),
        _ => or_power_on(case, Ok(Move::Wait)),
    }
}
