//! The state machine that decides what happens next to one Machine.
//!
//! A power cycle is called an *operation*, and its current step is stored in `status.lastOperation`. A pass (one run of
//! the plan) either records a step or acts on the step that is recorded, never both. When another replica of the
//! controller becomes the leader, it can therefore always tell what its predecessor may have done.
//!
//! This file handles repairs and `spec.power: Off`. Their steps are:
//!
//! 1. ShuttingDown, only for `spec.power`: the BMC asks the operating system to shut down.
//! 2. PoweringOff: the BMC cuts the power, and must then report Off.
//! 3. Fenced: the Node gets the out-of-service taint, and the server stays off until its pods have left.
//! 4. PoweringOn, and finally Succeeded, Cancelled or Failed.
//!
//! The operations of the autoscaler and of installations are in [`sleep`] and [`install`]. In all three files, an `Err`
//! means that an action is due but blocked. Its reason is shown in the Machine's condition Blocked.
//!
//! An operation has *settled* once [`SETTLE_TIME`] has passed since its last step or power command, so that no command
//! can still take effect.

use std::time::Duration;

use bmc::{Action, Power};
use metal_api::{Cause, OperationStep, PowerPolicy};

use super::context::{MachineContext, SETTLE_TIME};
use super::identity::WRONG_SERVER;
use super::observed::Evacuation;
use super::{inherited, install, sleep};
use crate::fleet::kinds::{Health, TaintOwner};
use crate::fleet::reason::{Reason, reason};

/// A repair that is needed within this time after the previous operation is a retry, which counts towards
/// `repair.retries`.
const RETRY_WINDOW: Duration = Duration::from_secs(3600);
/// The time within which a change of a Node is expected to appear in the cache.
const MAX_CACHE_LAG: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Decision {
    Wait,
    /// Records a new operation. `attempts` counts consecutive repairs, and is 0 for other causes.
    Begin {
        cause: Cause,
        step: OperationStep,
        attempts: u32,
    },
    /// Records the next step of the last operation.
    Enter(OperationStep),
    /// Sends a power command to the BMC.
    Send(Action),
    /// Adds the out-of-service taint to the Node.
    AddTaint,
    RemoveTaint,
    /// Sets the annotation on the Node that makes machined shut the server down.
    RequestShutdown,
    CancelShutdown,
    DeleteNode,
}

impl Decision {
    /// Begins an operation that is not a repair.
    pub fn begin(cause: Cause, step: OperationStep) -> Self {
        Decision::Begin { cause, step, attempts: 0 }
    }
}

/// Decides the next action for a Machine. A paused Machine gets no action.
pub fn decide(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    let machine = context.machine;
    let decision = match machine.active_operation().map(|operation| (operation.cause, operation.step)) {
        // `spec.power: Off` replaces a Sleep or Install operation, and an installation replaces a Sleep operation.
        Some((Cause::Sleep | Cause::Install, _)) if context.wants_off() => begin_requested_power_off(context),
        Some((Cause::Sleep, _)) if install::is_wanted(context) => install::begin(context),
        Some((Cause::Sleep, step)) => sleep::advance(context, step),
        Some((Cause::Install, step)) => install::advance(context, step),
        // An administrator who deletes the Node during its repair has taken over.
        _ if machine.is_being_repaired() && context.node.is_none() => Ok(Decision::Enter(OperationStep::Cancelled)),
        Some((_, OperationStep::ShuttingDown)) => shutting_down(context),
        Some((_, OperationStep::PoweringOff)) => ensure_powered_off(context, Decision::Enter(OperationStep::Fenced)),
        Some((_, OperationStep::Fenced)) => fenced(context),
        Some((_, OperationStep::PoweringOn)) => powering_on(context),
        // The Node has recovered after its operation had failed.
        _ if machine.operation_step() == Some(OperationStep::Failed) && context.is_node_ready() => {
            Ok(Decision::Enter(OperationStep::Succeeded))
        }
        _ => idle(context),
    };
    let decision = decision.and_then(|decision| inherited::review(context, decision));
    if machine.spec.paused && decision != Ok(Decision::Wait) {
        return Err(reason("Paused", "spec.paused is set"));
    }
    decision
}

/// Decides for a Machine that has no operation in progress.
fn idle(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    let machine = context.machine;
    let is_ready = context.is_node_ready();
    // The Node is back, so remove the out-of-service taint, unless someone else has added it.
    if is_ready && context.node.is_some_and(|node| node.out_of_service == Some(TaintOwner::Ours)) {
        return Ok(Decision::RemoveTaint);
    }
    if context.wants_off() {
        return begin_requested_power_off(context);
    }
    if install::is_wanted(context) {
        return install::begin(context);
    }
    if sleep::is_wanted(context) && is_ready {
        return sleep::begin(context);
    }
    // If the cache of Nodes lags, a Sleep operation can end while its shutdown request is still on the Node. The
    // operation is then reopened, so that the server is started again after its shutdown.
    // The request matters only while the Node is still Ready or is already shutting down.
    if context.node.is_some_and(|node| node.is_shutdown_requested && (is_ready || node.is_shutting_down))
        && machine.operation_cause() == Some(Cause::Sleep)
    {
        return Ok(Decision::Enter(OperationStep::PoweringOn));
    }
    let has_failed = |cause: Cause| {
        machine.operation_step() == Some(OperationStep::Failed) && machine.operation_cause() == Some(cause)
    };
    // A repair that has used up its retries is not begun again.
    let repair = if has_failed(Cause::Repair) { Ok(Decision::Wait) } else { begin_repair(context) };
    // A server can miss its wake-up if its Sleep operation was replaced, for example by an Install operation that the
    // administrator called off by removing `spec.erase`. The autoscaler is still waiting for that server.
    let has_missed_wake_up = machine.should_wake() && context.node.is_none() && !machine.is_provisioning();
    let has_failed_to_wake = has_failed(Cause::Sleep) && !sleep::is_wanted(context);
    let should_be_on = machine.spec.power == PowerPolicy::On || has_missed_wake_up || has_failed_to_wake;
    if should_be_on && !is_ready { repair_or_power_on(context, repair) } else { repair }
}

fn begin_requested_power_off(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    context.may_power_off()?;
    Ok(Decision::begin(Cause::Request, OperationStep::ShuttingDown))
}

/// Begins a repair if the Node has been unready for long enough.
fn begin_repair(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    // Without a policy there is no delay, so that the condition Blocked explains at once why nothing is done.
    let delay = context.repair_policy().map_or(Duration::ZERO, |policy| policy.after);
    if !context.has_elapsed(context.observed.unready_since, delay) {
        return Ok(Decision::Wait);
    }
    context.may_repair()?;
    // The count of repair attempts continues if the server has not come back from the last operation, or has failed
    // again soon after it.
    let earlier_attempts = match &context.machine.status.fleet.last_operation {
        Some(last) if last.step == OperationStep::PoweringOn => last.attempts,
        Some(last) if context.snapshot.is_recent(&last.since, RETRY_WINDOW) => last.attempts,
        _ => 0,
    };
    Ok(Decision::Begin { cause: Cause::Repair, step: OperationStep::PoweringOff, attempts: earlier_attempts + 1 })
}

/// Decides for a server that should be on. `repair` is the decision about its repair.
///
/// A repair that can begin takes precedence, because the pods of a server that fails to start must move too.
fn repair_or_power_on(context: &MachineContext<'_>, repair: Result<Decision, Reason>) -> Result<Decision, Reason> {
    if matches!(repair, Ok(Decision::Begin { .. })) {
        return repair;
    }
    if context.machine.uses_wake_on_lan() {
        return Ok(Decision::Send(Action::On));
    }
    // A power-on is harmless, so a problem with the BMC (`power_control`) blocks it only if the BMC belongs to another
    // server or the power state is unknown.
    if let Err(error) = &context.power_control
        && (error.name == WRONG_SERVER || context.observed.power().is_none())
    {
        return Err(error.clone());
    }
    if context.bmc_reports(Power::Off) {
        return Ok(Decision::Send(Action::On));
    }
    // Report a BMC that is stuck between On and Off, unless a blocked repair already has a reason to report.
    if repair.is_ok() && context.bmc_reports(Power::Changing) && context.step_and_readiness_unchanged_for(SETTLE_TIME) {
        return Err(reason("NotConfirmed", "the BMC reports neither On nor Off"));
    }
    repair
}

/// Sends a power-on if the server is off, or may be off because it has only Wake-on-LAN. Otherwise waits.
pub fn power_on_if_off(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    repair_or_power_on(context, Ok(Decision::Wait))
}

fn shutting_down(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    if !context.wants_off() {
        return Ok(end_power_off(context));
    }
    if context.bmc_reports(Power::Off) {
        return Ok(Decision::Enter(OperationStep::PoweringOff));
    }
    // With a stale cache, two control-plane machines can both begin an operation, and then block each other. Cancelling
    // lets this machine count towards the quorum again. Its operation begins again as soon as the quorum allows.
    if context.quorum.is_err() && context.bmc_reports(Power::On) && context.has_settled() {
        return Ok(Decision::Enter(OperationStep::Cancelled));
    }
    context.may_power_off()?;
    // The graceful shutdown has taken too long, so go on to cut the power.
    if context.has_elapsed(context.observed.shutdown_since, SETTLE_TIME) {
        return Ok(Decision::Enter(OperationStep::PoweringOff));
    }
    Ok(Decision::Send(Action::SoftOff))
}

/// Cuts the power, and returns `once_off` when both the BMC and the Node confirm that the server is off.
fn ensure_powered_off(context: &MachineContext<'_>, once_off: Decision) -> Result<Decision, Reason> {
    let still_needs_repair = context.machine.is_being_repaired() && !context.is_node_ready();
    if !context.wants_off() && !still_needs_repair {
        return Ok(end_power_off(context));
    }
    if context.observed.power_off_confirmed() {
        context.verify_identity()?;
        // The Node confirms the power-off by becoming Unknown, which means that its kubelet has stopped reporting.
        if context.node.is_some_and(|node| node.health != Health::Unknown) {
            let overdue = reason("StillRunning", "the BMC reports Off, but the kubelet is still posting its status");
            return wait_until_overdue(context, overdue);
        }
        return Ok(if context.has_fresh_reading() { once_off } else { Decision::Wait });
    }
    if context.wants_off() {
        context.may_power_off()?;
    } else {
        context.may_repair()?;
    }
    Ok(Decision::Send(Action::ForceOff))
}

/// Decides for an operation that should send no further power-off.
///
/// A command that was already sent may still take effect. The operation therefore stays open until the server is either
/// off, and must be started again, or has clearly stayed on.
pub fn end_power_off(context: &MachineContext<'_>) -> Decision {
    if context.bmc_reports(Power::Off) {
        Decision::Enter(OperationStep::PoweringOn)
    } else if context.has_settled() {
        Decision::Enter(OperationStep::Cancelled)
    } else {
        Decision::Wait
    }
}

/// Waits, and reports the Machine as blocked with the reason `overdue` once [`SETTLE_TIME`] has passed.
fn wait_until_overdue(context: &MachineContext<'_>, overdue: Reason) -> Result<Decision, Reason> {
    if context.has_settled() { Err(overdue) } else { Ok(Decision::Wait) }
}

/// Taints the Node of a server that is off, and keeps the server off until the Node is *evacuated*: its pods and
/// VolumeAttachments are gone.
fn fenced(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    // The Node has no taint yet. Confirm the power-off once more before adding the taint, because the step may have
    // been recorded by an earlier leader.
    if context.node.is_some_and(|node| node.out_of_service.is_none()) {
        let decision = ensure_powered_off(context, Decision::AddTaint)?;
        // The Node may have the taint although the cache does not show it yet. Its pods are then being moved, and the
        // server must not be started before they are gone.
        let sent_at = context.observed.taint_sent_at;
        let may_be_tainted = sent_at.is_some() && !context.has_elapsed(sent_at, MAX_CACHE_LAG);
        let would_leave_step = matches!(decision, Decision::Enter(_));
        if may_be_tainted && would_leave_step {
            return Ok(Decision::Wait);
        }
        return Ok(decision);
    }
    let evacuation = context.observed.evacuation();
    if (context.node.is_none() || evacuation == Evacuation::Complete) && !context.wants_off() {
        // A recent ForceOff may still be pending, and could cut the power after the server has been started.
        if !context.bmc_reports(Power::Off) && !context.has_settled() {
            return Ok(Decision::Wait);
        }
        let attempts = context.machine.active_operation().map_or(0, |operation| operation.attempts);
        // The first repair and its retries make `retries + 1` attempts, each of which starts the server again. The
        // attempt after those only fences the server, and leaves it off.
        let has_no_retries_left = context.repair_policy().is_some_and(|policy| attempts > policy.retries + 1);
        let step = if has_no_retries_left { OperationStep::Failed } else { OperationStep::PoweringOn };
        return Ok(Decision::Enter(step));
    }
    // The server must stay off, but a delayed command, the return of mains power or a person may have started it.
    if !context.bmc_reports(Power::Off) {
        context.may_power_off()?;
        return Ok(Decision::Send(Action::ForceOff));
    }
    if context.wants_off() || evacuation == Evacuation::NotChecked {
        return Ok(Decision::Wait);
    }
    wait_until_overdue(context, reason("NotEvacuated", "pods or VolumeAttachments have not left the Node"))
}

fn powering_on(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    if context.wants_off() {
        return begin_requested_power_off(context);
    }
    let step_since = context.observed.step_since;
    let is_on = context.bmc_reports(Power::On);
    let is_back = match context.node {
        // A Node stays Ready for a while after it has lost power, so Ready counts only if the BMC reports On or
        // `SETTLE_TIME` has passed.
        Some(_) => context.is_node_ready() && (is_on || context.has_elapsed(step_since, SETTLE_TIME)),
        None => is_on,
    };
    if is_back {
        return Ok(Decision::Enter(OperationStep::Succeeded));
    }
    if context.has_elapsed(step_since, context.boot_timeout()) {
        return repair_or_power_on(context, begin_repair(context));
    }
    power_on_if_off(context)
}
