//! The state machine that powers off a server which the autoscaler has drained, and starts the server again when the
//! autoscaler needs it. One such cycle is an *operation* with the cause Sleep.
//!
//! The steps are ShuttingDown, Asleep, PoweringOn, and then Succeeded or Failed. If the shutdown hangs, PoweringOff
//! comes before Asleep. The Node is deleted before Asleep is recorded, so a Node that exists in a later step is new and
//! has not been drained.

use bmc::{Action, Power};
use metal_api::{Cause, OperationStep, PowerPolicy};

use super::context::{MachineContext, SETTLE_TIME};
use super::observed::{Evacuation, WAKE_ON_LAN};
use super::steps::{Decision, power_on_if_off};
use crate::fleet::kinds::{Health, Node};
use crate::fleet::reason::{Reason, reason};

/// Returns true if the autoscaler wants the server to be off, and the server is a worker whose power policy allows
/// sleep.
///
/// If the server has a Node, the Node must have the autoscaler's taint (`is_to_be_deleted`). A Node without the taint
/// has registered after the drain, and may have received pods since.
pub fn is_wanted(context: &MachineContext<'_>) -> bool {
    context.machine.should_sleep()
        && context.machine.spec.power == PowerPolicy::Auto
        && !context.machine.status.fleet.control_plane
        && context.node.is_none_or(|node| node.is_to_be_deleted && !node.is_control_plane)
}

/// Begins an operation for a server with a Ready Node. The server must either use Wake-on-LAN, or have a verified BMC
/// that correctly reports it as on. Any other server might be impossible to start again.
pub fn begin(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    // A Wake-on-LAN server has no BMC to read, so its identity check fails with the reason `WAKE_ON_LAN`. This is the
    // normal result for such a server, and does not prevent sleep.
    match context.verify_identity() {
        Err(error) if error.name != WAKE_ON_LAN => Err(error),
        Ok(()) if !context.bmc_reports(Power::On) => {
            Err(reason("Contradicted", "the Node is Ready, but the BMC does not report On"))
        }
        _ => Ok(Decision::begin(Cause::Sleep, OperationStep::ShuttingDown)),
    }
}

/// Decides how to continue an operation that has reached `step`.
pub fn advance(context: &MachineContext<'_>, step: OperationStep) -> Result<Decision, Reason> {
    if step == OperationStep::PoweringOn {
        return waking(context);
    }
    if !is_wanted(context) {
        return Ok(Decision::Enter(OperationStep::PoweringOn));
    }
    match (step, context.node) {
        // A new Node has registered, so the server is running again.
        (OperationStep::Asleep, Some(_)) => Ok(Decision::Enter(OperationStep::PoweringOn)),
        // Someone else has started the server. It may register a Node at any moment, or someone may be working on it.
        (OperationStep::Asleep, None) if context.bmc_reports(Power::On) => {
            Err(reason("Started", "it was powered on by other means, and is left on"))
        }
        (OperationStep::Asleep, None) => Ok(Decision::Wait),
        // The shutdown is complete, and the Node has been deleted.
        (_, None) => Ok(Decision::Enter(OperationStep::Asleep)),
        (_, Some(node)) => shutting_down(context, step, node),
    }
}

/// Handles the steps ShuttingDown and PoweringOff. machined is asked to shut the node down. The BMC is only used if the
/// shutdown has not finished after [`SETTLE_TIME`], and never while the Node has pods that a drain would remove.
fn shutting_down(context: &MachineContext<'_>, step: OperationStep, node: &Node) -> Result<Decision, Reason> {
    if !node.is_shutdown_requested {
        return Ok(Decision::RequestShutdown);
    }
    // The evacuation is complete once the Node has no pods left that a drain would remove.
    let evacuation = context.observed.evacuation();
    let has_stopped_reporting = node.health == Health::Unknown;
    let seems_off = if context.machine.uses_wake_on_lan() {
        has_stopped_reporting
    } else {
        context.verify_identity()?;
        context.bmc_reports(Power::Off) && (has_stopped_reporting || node.is_shutting_down)
    };
    // The pods of a deleted Node are started elsewhere. If the Node still has pods, `seems_off` does not prove that
    // they have stopped. The kubelet must also have reported its shutdown, and then been silent for `SETTLE_TIME`.
    let have_pods_stopped = context.observed.has_seen_shutdown
        && has_stopped_reporting
        && context.step_and_readiness_unchanged_for(SETTLE_TIME);
    if seems_off && (evacuation == Evacuation::Complete || have_pods_stopped) {
        // An old reading of the power state is not reliable enough to delete the Node.
        return Ok(if context.has_fresh_reading() { Decision::DeleteNode } else { Decision::Wait });
    }
    // Give the shutdown time to finish, unless the operation has already moved on to cutting the power.
    let is_cutting_power = step == OperationStep::PoweringOff && !context.is_node_ready();
    if !is_cutting_power && !context.step_and_readiness_unchanged_for(SETTLE_TIME) {
        return Ok(Decision::Wait);
    }
    // The shutdown is overdue. A Ready node is asked again through the BMC, and an unready one loses its power.
    match evacuation {
        Evacuation::NotChecked => Ok(Decision::Wait),
        Evacuation::Incomplete => Err(reason("NotEvacuated", "the Node has received pods since it was drained")),
        Evacuation::Complete if context.machine.uses_wake_on_lan() => {
            Err(reason("StillRunning", "it does not shut down"))
        }
        Evacuation::Complete if context.is_node_ready() => Ok(Decision::Send(Action::SoftOff)),
        Evacuation::Complete if is_cutting_power => Ok(Decision::Send(Action::ForceOff)),
        Evacuation::Complete => Ok(Decision::Enter(OperationStep::PoweringOff)),
    }
}

/// Handles the step PoweringOn.
///
/// machined cannot abort a shutdown. A Ready Node that still has the shutdown request (an annotation) may therefore be
/// about to go down. The request is only removed once the shutdown is visible, or once the node has ignored the request
/// for [`SETTLE_TIME`].
fn waking(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    let is_ready = context.is_node_ready();
    if let Some(node) = context.node
        && node.is_shutdown_requested
    {
        let has_ignored_request = is_ready && context.step_and_readiness_unchanged_for(SETTLE_TIME);
        if node.is_shutting_down || has_ignored_request {
            return Ok(Decision::CancelShutdown);
        }
    } else if is_ready {
        return Ok(Decision::Enter(OperationStep::Succeeded));
    }
    if !is_ready && context.step_and_readiness_unchanged_for(context.boot_timeout()) {
        return Ok(Decision::Enter(OperationStep::Failed));
    }
    power_on_if_off(context)
}
