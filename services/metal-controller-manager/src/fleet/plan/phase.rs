//! The texts that describe a Machine to its administrator: `status.phase`, the condition Ready, and the Event for each
//! step of a power operation.
//!
//! A server is *fenced* when it is confirmed to be off, so that its pods and volumes can safely move to other nodes.

use metal_api::{Cause, FleetStatus, Operation, OperationStep, ProvisioningStep};

use super::context::MachineContext;
use crate::fleet::reason::{Event, Reason, reason};

const WAKE_FAILED_MESSAGE: &str = "it should have powered on, but has no Ready Node; check its console";

/// Returns the phase and the reason of the condition Ready, as `Ok` if the condition is True and as `Err` if it is
/// False. `status` is the new status, whose other fields are already set.
pub fn phase_and_readiness(
    context: &MachineContext<'_>,
    status: &FleetStatus,
) -> (&'static str, Result<Reason, Reason>) {
    let (phase, unready_reason) = phase_and_unready_reason(context, status);
    if status.node_name.is_some() && context.is_node_ready() {
        (phase, Ok(reason("NodeReady", "")))
    } else {
        (phase, Err(unready_reason))
    }
}

/// Returns the phase, and the reason that the condition Ready has if it is false.
fn phase_and_unready_reason(context: &MachineContext<'_>, status: &FleetStatus) -> (&'static str, Reason) {
    use OperationStep::{Asleep, Failed, Fenced, PoweringOff, PoweringOn};

    let machine = context.machine;
    let has_node = status.node_name.is_some();
    let has_out_of_service_taint = context.node.is_some_and(|node| node.out_of_service.is_some());
    let provisioning_message = machine.status.provisioning.as_ref().map_or("", |provisioning| &provisioning.message);
    let node_reason =
        if has_node { reason("NodeNotReady", "its Node is not Ready") } else { reason("NoNode", "it has no Node") };
    // The first arm that matches wins, so sleep and installation take precedence over failures and fencing.
    match status.last_operation.as_ref().map(|operation| (operation.cause, operation.step)) {
        Some((Cause::Sleep, Asleep)) if !has_node => ("Asleep", reason("Asleep", "no pod needs it")),
        Some((Cause::Sleep, PoweringOn)) if !has_node => ("Asleep", reason("Waking", "it is being started")),
        // A server that is off because of `spec.power` is shown as Asleep too.
        Some((Cause::Repair | Cause::Request, Fenced | PoweringOn)) if machine.is_planned_outage() => {
            ("Asleep", node_reason)
        }
        _ if machine.is_provisioning() && !context.is_node_ready() => {
            ("Installing", reason("Provisioning", provisioning_message))
        }
        Some((Cause::Sleep, Failed)) => ("Failed", reason("WakeFailed", WAKE_FAILED_MESSAGE)),
        Some((_, Failed)) => ("Failed", node_reason),
        Some((_, Fenced)) => ("Fenced", node_reason),
        Some((_, PoweringOff | PoweringOn)) if has_out_of_service_taint => ("Fenced", node_reason),
        _ if has_node => ("Running", node_reason),
        _ => match machine.provisioning_step() {
            Some(ProvisioningStep::Failed) => ("Failed", reason("ProvisioningFailed", provisioning_message)),
            Some(ProvisioningStep::Discovered) if !machine.spec.accepted => {
                ("Discovered", reason("NotAccepted", "set spec.accepted"))
            }
            _ => ("Available", node_reason),
        },
    }
}

/// Returns the Event for an operation that has just entered its step.
pub fn step_event(operation: &Operation) -> Event {
    use OperationStep::{Asleep, Cancelled, Failed, Fenced, PoweringOff, PoweringOn, ShuttingDown, Succeeded};

    match (operation.step, operation.cause) {
        (ShuttingDown, Cause::Sleep) => Event::normal("ShuttingDown", "the autoscaler has drained it"),
        (ShuttingDown, _) => Event::normal("ShuttingDown", "spec.power is Off"),
        (PoweringOff, Cause::Repair) => {
            Event::warning("Repairing", "the Node is still not Ready, so the machine is being powered off")
        }
        (PoweringOff, Cause::Request) => Event::normal("PoweringOff", "making sure that it is off"),
        (PoweringOff, Cause::Sleep) => Event::warning("PoweringOff", "its shutdown hangs, so its power is cut"),
        (PoweringOff, Cause::Install) => Event::normal("PoweringOff", "spec.erase is set, so its power is cut"),
        (Fenced, _) => Event::normal("Fenced", "it is confirmed off, so its pods and volumes may move"),
        (Asleep, _) => Event::normal("Asleep", "it is powered off, and its Node is deleted"),
        (PoweringOn, Cause::Sleep) => {
            Event::normal("Waking", "it is being powered on, or was powered on by other means")
        }
        (PoweringOn, Cause::Install) => Event::normal("PoweringOn", "starting it for its installation"),
        (PoweringOn, _) => Event::normal("PoweringOn", "starting it again"),
        (Succeeded, Cause::Install) => Event::normal("Booted", "it has started"),
        (Succeeded, _) => Event::normal("Returned", "it runs again"),
        (Cancelled, Cause::Install) => Event::normal("Cancelled", "no longer waiting for it to boot from the network"),
        (Cancelled, _) => Event::normal("Cancelled", "it no longer needs to be powered off"),
        (Failed, Cause::Sleep) => Event::warning("WakeFailed", WAKE_FAILED_MESSAGE),
        (Failed, _) => {
            Event::warning("RepairFailed", "repairs have not helped; set spec.power to On to start it again")
        }
    }
}
