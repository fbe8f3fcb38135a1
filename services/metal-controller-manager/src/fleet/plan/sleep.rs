//! The steps of the cause Sleep: ShuttingDown, PoweringOff (only if that hangs), Asleep, PoweringOn, and an end.
//!
//! The Node is deleted before Asleep is recorded. Any Node after that is a new one, which nobody has drained.

use bmc::{Action, Power};

use super::context::{MachineContext, SETTLE};
use super::observed::WAKE_ON_LAN;
use super::steps::{Decision, Next, or_power_on};
use crate::fleet::kinds::{Cause, Health, Node, OperationStep, PowerPolicy, reason};

/// Without the autoscaler's taint, the wish is older than the Node, and pods may have come since.
pub fn is_wanted(context: &MachineContext<'_>) -> bool {
    context.machine.should_sleep
        && context.machine.spec.power == PowerPolicy::Auto
        && !context.machine.status.control_plane
        && context.node.is_none_or(|node| node.is_to_be_deleted && !node.is_control_plane)
}

/// Only a server that can be started again, and whose BMC tells On from Off.
pub fn begin(context: &MachineContext<'_>) -> Next {
    match context.verify_identity() {
        Err(fault) if fault.name != WAKE_ON_LAN => Err(fault),
        Ok(()) if !context.reads(Power::On) => {
            Err(reason("Contradicted", "the Node is Ready, but the BMC is not at On"))
        }
        _ => Ok(Decision::Begin(Cause::Sleep, OperationStep::ShuttingDown, 0)),
    }
}

pub fn next(context: &MachineContext<'_>, step: OperationStep) -> Next {
    match (step, context.node) {
        (OperationStep::PoweringOn, _) => waking(context),
        _ if !is_wanted(context) => Ok(Decision::Enter(OperationStep::PoweringOn)),
        (OperationStep::Asleep, Some(_)) => Ok(Decision::Enter(OperationStep::PoweringOn)),
        // It may register at any moment, or somebody is at its console.
        (OperationStep::Asleep, None) if context.reads(Power::On) => {
            Err(reason("Started", "it is on unasked, and is left on"))
        }
        (OperationStep::Asleep, None) => Ok(Decision::Wait),
        (_, None) => Ok(Decision::Enter(OperationStep::Asleep)),
        (_, Some(node)) => shutting_down(context, step, node),
    }
}

fn shutting_down(context: &MachineContext<'_>, step: OperationStep, node: &Node) -> Next {
    if !node.is_shutdown_requested {
        return Ok(Decision::Shutdown(true));
    }
    let is_empty = context.memory.is_evacuated();
    let is_silent = node.health == Health::Unknown;
    let seems_off = if context.machine.wakes_on_lan() {
        is_silent
    } else {
        context.verify_identity()?;
        context.reads(Power::Off) && (is_silent || node.is_shutting_down)
    };
    // The pods of a deleted Node start elsewhere, so if there are any, the BMC's word is not enough.
    let have_pods_ended = context.memory.has_seen_shutdown && is_silent && context.is_steady_for(SETTLE);
    let is_down = seems_off && (is_empty == Some(true) || have_pods_ended);
    if is_down && context.memory.is_fresh(context.fleet.now) {
        return Ok(Decision::DeleteNode);
    }
    let is_cutting = step == OperationStep::PoweringOff && !context.is_ready();
    if is_down || !(is_cutting || context.is_steady_for(SETTLE)) {
        return Ok(Decision::Wait);
    }
    match is_empty {
        None => Ok(Decision::Wait),
        Some(false) => Err(reason("NotEvacuated", "pods have come to the Node since it was drained")),
        _ if context.machine.wakes_on_lan() => Err(reason("StillRunning", "it does not shut down")),
        _ if context.is_ready() => Ok(Decision::Order(Action::SoftOff)),
        _ if is_cutting => Ok(Decision::Order(Action::ForceOff)),
        _ => Ok(Decision::Enter(OperationStep::PoweringOff)),
    }
}

/// A shutdown cannot be recalled, so a Node that was told is not back merely because it is Ready.
fn waking(context: &MachineContext<'_>) -> Next {
    let is_ignored = context.is_ready() && context.is_steady_for(SETTLE);
    match context.node.filter(|node| node.is_shutdown_requested) {
        Some(node) if node.is_shutting_down || is_ignored => Ok(Decision::Shutdown(false)),
        None if context.is_ready() => Ok(Decision::Enter(OperationStep::Succeeded)),
        _ if !context.is_ready() && context.is_steady_for(context.boot_time()) => {
            Ok(Decision::Enter(OperationStep::Failed))
        }
        _ => or_power_on(context, Ok(Decision::Wait)),
    }
}
