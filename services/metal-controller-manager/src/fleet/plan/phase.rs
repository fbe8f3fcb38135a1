//! The words for a Machine's state and steps.

use super::context::MachineContext;
use super::status::Event;
use crate::fleet::kinds::{Cause, Operation, OperationStep, ProvisioningStep, Reason, Status, reason};

const NOT_BACK: &str = "it was to wake, but has no Ready Node; look at its console";

/// Returns the phase and the condition Ready, given the rest of the new status.
pub fn of(context: &MachineContext<'_>, status: &Status) -> (&'static str, Result<Reason, Reason>) {
    let machine = context.machine;
    let has_node = status.node_name.is_some();
    let is_tainted = context.node.is_some_and(|node| node.taint.is_some());
    let progress = machine.provisioning.as_ref().map_or("", |provisioning| &provisioning.message);
    let plain = if has_node { ("NodeNotReady", "its Node is not Ready") } else { ("NoNode", "it has no Node") };
    let (phase, (name, message)) = match status.last_operation.as_ref().map(|it| (it.cause, it.step)) {
        Some((Cause::Sleep, OperationStep::Asleep)) if !has_node => ("Asleep", ("Asleep", "no pod needs it")),
        Some((Cause::Sleep, OperationStep::PoweringOn)) if !has_node => ("Asleep", ("Waking", "it is being started")),
        Some((Cause::Repair | Cause::Request, OperationStep::Fenced | OperationStep::PoweringOn))
            if machine.is_planned_outage() =>
        {
            ("Asleep", plain)
        }
        _ if machine.is_provisioning() && !context.is_ready() => ("Installing", ("Provisioning", progress)),
        Some((Cause::Sleep, OperationStep::Failed)) => ("Failed", ("WakeFailed", NOT_BACK)),
        Some((_, OperationStep::Failed)) => ("Failed", plain),
        Some((_, OperationStep::Fenced)) => ("Fenced", plain),
        Some((_, OperationStep::PoweringOff | OperationStep::PoweringOn)) if is_tainted => ("Fenced", plain),
        _ if has_node => ("Running", plain),
        _ => match machine.stage() {
            Some(ProvisioningStep::Failed) => ("Failed", ("ProvisioningFailed", progress)),
            Some(ProvisioningStep::Discovered) if !machine.spec.accepted => {
                ("Discovered", ("NotAccepted", "set spec.accepted"))
            }
            _ => ("Available", plain),
        },
    };
    (phase, if has_node && context.is_ready() { Ok(reason("NodeReady", "")) } else { Err(reason(name, message)) })
}

pub fn announce(operation: &Operation) -> Event {
    let (kind, name, message) = match (operation.step, operation.cause) {
        (OperationStep::ShuttingDown, Cause::Sleep) => ("Normal", "ShuttingDown", "the autoscaler has drained it"),
        (OperationStep::ShuttingDown, _) => ("Normal", "ShuttingDown", "spec.power is Off"),
        (OperationStep::PoweringOff, Cause::Repair) => {
            ("Warning", "Repairing", "the Node stays unready, so its power is cut")
        }
        (OperationStep::PoweringOff, Cause::Request) => ("Normal", "PoweringOff", "making sure that it is off"),
        (OperationStep::PoweringOff, Cause::Sleep) => {
            ("Warning", "PoweringOff", "its shutdown hangs, so its power is cut")
        }
        (OperationStep::PoweringOff, Cause::Install) => {
            ("Normal", "PoweringOff", "spec.erase is set, so its power is cut")
        }
        (OperationStep::Asleep, _) => ("Normal", "Asleep", "it is down, and its Node is deleted"),
        (OperationStep::PoweringOn, Cause::Sleep) => ("Normal", "Waking", "it is needed, or has been started"),
        (OperationStep::PoweringOn, Cause::Install) => ("Normal", "PoweringOn", "starting it for its installation"),
        (OperationStep::Succeeded, Cause::Install) => ("Normal", "Booted", "it has started"),
        (OperationStep::Cancelled, Cause::Install) => ("Normal", "Cancelled", "its network boot is no longer awaited"),
        (OperationStep::Failed, Cause::Sleep) => ("Warning", "WakeFailed", NOT_BACK),
        (OperationStep::Fenced, _) => ("Normal", "Fenced", "it is confirmed off, so its pods and volumes may move"),
        (OperationStep::PoweringOn, _) => ("Normal", "PoweringOn", "starting it again"),
        (OperationStep::Succeeded, _) => ("Normal", "Returned", "it runs again"),
        (OperationStep::Cancelled, _) => ("Normal", "Cancelled", "it no longer needs to be powered off"),
        (OperationStep::Failed, _) => {
            ("Warning", "RepairFailed", "repairs have not helped; only spec.power On starts it again")
        }
    };
    (kind, reason(name, message))
}
