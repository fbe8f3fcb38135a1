//! Computes the status that the fleet controller writes to each Machine and MachinePool, and the Events that announce
//! its changes.

use std::time::Duration;

use api_types::Condition;
use apimachinery::time::rfc3339;
use jiff::Timestamp;
use metal_api::{Cause, FleetStatus, MachinePoolStatus, Operation, OperationStep, PowerStatus};

use super::context::{MachineContext, NOT_READ, SETTLE_TIME};
use super::identity::{self, SHARED_UUID};
use super::limits::Limits;
use super::observed::NO_NETWORK_BOOT;
use super::steps::Decision;
use super::{Snapshot, phase};
use crate::fleet::kinds::Pool;
use crate::fleet::reason::{Event, Reason, reason};

/// The interval at which `status.power.readTime` is renewed while the power state stays the same. Recording every
/// reading would cost a large cluster many writes per second.
const READ_TIME_INTERVAL: Duration = Duration::from_secs(600);
/// These reasons describe a choice of the administrator or a temporary state, so they cause no warning.
const REASONS_WITHOUT_EVENT: [&str; 5] = ["NoBMC", "WakeOnLAN", "NoPolicy", "NoMACs", "Provisioning"];

/// The only condition that is True when something is wrong. All other conditions are True when all is well.
const BLOCKED: &str = "Blocked";

/// Returns a Machine's new status and the Events to send. `decision` is the controller's next action for the Machine,
/// or the reason why that action is blocked.
pub fn of_machine(context: &MachineContext<'_>, decision: &Result<Decision, Reason>) -> (FleetStatus, Vec<Event>) {
    let mut status = context.machine.status.fleet.clone();
    let mut events = Vec::new();
    if let Some(operation) = changed_operation(context, decision) {
        events.push(phase::step_event(&operation));
        status.last_operation = Some(operation);
    }
    status.node_name = None;
    if let Some(node) = context.node {
        // A Node that registers again lacks its role label for a moment, so `control_plane` is never set back to false.
        status.control_plane |= node.is_control_plane;
        // Link the Node only if it matches the Machine's hardware identity.
        if identity::mismatched_field(context.machine, node).is_none() {
            status.node_name = Some(node.metadata.name.clone());
            status.hardware.clone_from(&node.hardware);
        }
    }
    status.pool = context.pool.map(|pool| pool.metadata.name.clone());
    status.power = power_status(context);
    let (phase, ready) = phase::phase_and_readiness(context, &status);
    phase.clone_into(&mut status.phase);
    let now = context.snapshot.time;
    // The warning for Ready is discarded, because whatever makes a Machine unready has its own Event.
    set_condition(&mut status.conditions, "Ready", ready, now);
    let power_control = context.power_control.clone().map(|()| reason("Verified", ""));
    let progress = match blocking_reason(context, decision) {
        Some(blocker) => Err(blocker),
        None => Ok(reason("None", "")),
    };
    for (kind, check) in
        [("Identified", context.identified.clone()), ("PowerControl", power_control), (BLOCKED, progress)]
    {
        if let Some(warning) = set_condition(&mut status.conditions, kind, check, now) {
            events.push(warning);
        }
    }
    // PowerControl and Blocked often report the same problem.
    events.dedup();
    (status, events)
}

pub fn of_pool(snapshot: &Snapshot, pool: &Pool, limits: &Limits<'_>) -> (MachinePoolStatus, Vec<Event>) {
    let count = limits.count(pool);
    let mut conditions = pool.status.conditions.clone();
    let check = limits.check_pool(pool).map(|()| reason("Allowed", ""));
    let warning = set_condition(&mut conditions, "RepairAllowed", check, snapshot.time);
    (MachinePoolStatus { machines: count.machines, unhealthy: count.unhealthy, conditions }, Vec::from_iter(warning))
}

/// Returns the reason for the condition Blocked, or `None` if nothing holds the Machine up.
fn blocking_reason(context: &MachineContext<'_>, decision: &Result<Decision, Reason>) -> Option<Reason> {
    let machine = context.machine;
    let command_error = context.observed.command_error.as_ref();
    match decision {
        Err(blocker) => Some(blocker.clone()),
        Ok(Decision::Send(action)) => {
            if let Some(error) = command_error {
                return Some(error.clone());
            }
            // A power command is overdue if the BMC has not confirmed it in time. Wake-on-LAN gives no confirmation.
            // A change of power is awaited in the steps PoweringOff and PoweringOn, and in every step of an operation
            // that the autoscaler has requested to put the server to sleep.
            let awaits_power_change =
                matches!(machine.operation_step(), Some(OperationStep::PoweringOff | OperationStep::PoweringOn))
                    || machine.operation_cause() == Some(Cause::Sleep);
            let is_overdue = awaits_power_change
                && !machine.uses_wake_on_lan()
                && context.has_elapsed(context.observed.step_since, SETTLE_TIME);
            if !is_overdue {
                return None;
            }
            Some(reason("NotConfirmed", format!("the BMC has not carried out the power command {action:?}")))
        }
        // Report if the server was started without being set to boot from the network. The missing override may explain
        // why machined does not find the server.
        Ok(_) => command_error.filter(|error| error.name == NO_NETWORK_BOOT).cloned(),
    }
}

/// Returns the new `status.lastOperation` if the decision begins an operation or enters a step.
fn changed_operation(context: &MachineContext<'_>, decision: &Result<Decision, Reason>) -> Option<Operation> {
    let machine = context.machine;
    match *decision {
        Ok(Decision::Begin { cause, step, attempts }) => {
            let erase = if cause == Cause::Install { machine.spec.erase.clone() } else { None };
            Some(Operation { cause, step, since: rfc3339(context.snapshot.time), attempts, erase })
        }
        Ok(Decision::Enter(step)) => {
            let operation = machine.status.fleet.last_operation.clone()?;
            Some(Operation { step, since: rfc3339(context.snapshot.time), ..operation })
        }
        _ => None,
    }
}

fn power_status(context: &MachineContext<'_>) -> Option<PowerStatus> {
    let snapshot = context.snapshot;
    let old = context.machine.status.fleet.power.as_ref();
    let read_at = match (&context.machine.spec.bmc, context.observed.read_at()) {
        (None, _) => return None,
        // A new leader keeps what its predecessor has read until it has a reading of its own.
        (Some(_), None) => return old.cloned(),
        (Some(_), Some(read_at)) => read_at,
    };
    let state = context.observed.power().map_or_else(|| "Unknown".to_owned(), |power| format!("{power:?}"));
    let is_renewal_due =
        |read_time: &str| context.has_fresh_reading() && !snapshot.is_recent(read_time, READ_TIME_INTERVAL);
    let read_time = match old {
        Some(old) if old.state == state && !is_renewal_due(&old.read_time) => old.read_time.clone(),
        // This converts the monotonic time of the reading to the wall clock.
        _ => rfc3339(snapshot.time - (snapshot.now - read_at)),
    };
    Some(PowerStatus { state, read_time, contradicted: context.is_bmc_contradicted })
}

/// Sets a condition from the result of a check, which is `Ok` if all is well. Returns a warning if the condition now
/// reports a problem that it did not report before.
fn set_condition(
    conditions: &mut Vec<Condition>,
    kind: &str,
    check: Result<Reason, Reason>,
    now: Timestamp,
) -> Option<Event> {
    let has_failed = check.is_err();
    let (Ok(reason) | Err(reason)) = check;
    // A new leader keeps the old condition until it has read the BMC.
    if reason.name == NOT_READ {
        return None;
    }
    if Condition::find(conditions, kind).is_none() {
        conditions.push(Condition { kind: kind.to_owned(), ..Condition::default() });
    }
    let condition = conditions.iter_mut().find(|condition| condition.kind == kind)?;
    let is_true = if kind == BLOCKED { has_failed } else { !has_failed };
    let status = if is_true { "True" } else { "False" };
    if condition.status != status {
        status.clone_into(&mut condition.status);
        condition.last_transition_time = rfc3339(now);
    }
    let is_new_reason = condition.reason != reason.name;
    reason.name.clone_into(&mut condition.reason);
    condition.message.clone_from(&reason.message);
    // A shared UUID passes the identity check, but still deserves a warning.
    let is_problem = reason.name == SHARED_UUID || (has_failed && !REASONS_WITHOUT_EVENT.contains(&reason.name));
    if is_new_reason && is_problem { Some(Event::warning(reason.name, reason.message)) } else { None }
}
