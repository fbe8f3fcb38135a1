//! The words for a Machine's state and steps.

use super::case::Case;
use super::status::Event;
use crate::fleet::kinds::{Cause, Operation, Reason, Stage, Status, Step, reason};

const NOT_BACK: &str = "it was to wake, but has no Ready Node; look at its console";

/// Returns the phase and the condition Ready, given the rest of the new status.
pub fn of(case: &Case<'_>, status: &Status) -> (&'static str, Result<Reason, Reason>) {
    let machine = case.machine;
    let has_node = status.node_name.is_some();
    let is_tainted = case.node.is_some_and(|node| node.taint.is_some());
    let progress = machine.provisioning.as_ref().map_or("", |provisioning| &provisioning.message);
    let plain = if has_node { ("NodeNotReady", "its Node is not Ready") } else { ("NoNode", "it has no Node") };
    let (phase, (name, message)) = match status.last_operation.as_ref().map(|it| (it.cause, it.step)) {
        Some((Cause::Sleep, Step::Asleep)) if !has_node => ("Asleep", ("Asleep", "no pod needs it")),
        Some((Cause::Sleep, Step::PoweringOn)) if !has_node => ("Asleep", ("Waking", "it is being started")),
        Some((Cause::Repair | Cause::Request, Step::Fenced | Step::PoweringOn)) if machine.is_excused() => {
            ("Asleep", plain)
        }
        _ if machine.is_provisioning() && !case.is_ready() => ("Installing", ("Provisioning", progress)),
        Some((Cause::Sleep, Step::Failed)) => ("Failed", ("WakeFailed", NOT_BACK)),
        Some((_, Step::Failed)) => ("Failed", plain),
        Some((_, Step::Fenced)) => ("Fenced", plain),
        Some((_, Step::PoweringOff | Step::PoweringOn)) if is_tainted => ("Fenced", plain),
        _ if has_node => ("Running", plain),
        _ => match machine.stage() {
            Some(Stage::Failed) => ("Failed", ("ProvisioningFailed", progress)),
            Some(Stage::Discovered) if !machine.spec.accepted => ("Discovered", ("NotAccepted", "set spec.accepted")),
            _ => ("Available", plain),
        },
    };
    (phase, if has_node && case.is_ready() { Ok(reason("NodeReady", "")) } else { Err(reason(name, message)) })
}

pub fn announce(operation: &Operation) -> Event {
    let (kind, name, message) = match (operation.step, operation.cause) {
        (Step::ShuttingDown, Cause::Sleep) => ("Normal", "ShuttingDown", "the autoscaler has drained it"),
        (Step::ShuttingDown, _) => ("Normal", "ShuttingDown", "spec.power is Off"),
        (Step::PoweringOff, Cause::Repair) => ("Warning", "Repairing", "the Node stays unready, so its power is cut"),
        (Step::PoweringOff, Cause::Request) => ("Normal", "PoweringOff", "making sure that it is off"),
        (Step::PoweringOff, Cause::Sleep) => ("Warning", "PoweringOff", "its shutdown hangs, so its power is cut"),
        (Step::PoweringOff, Cause::Install) => ("Normal", "PoweringOff", "spec.erase is set, so its power is cut"),
        (Step::Asleep, _) => ("Normal", "Asleep", "it is down, and its Node is deleted"),
        (Step::PoweringOn, Cause::Sleep) => ("Normal", "Waking", "it is needed, or has been started"),
        (Step::PoweringOn, Cause::Install) => ("Normal", "PoweringOn", "starting it for its installation"),
        (Step::Succeeded, Cause::Install) => ("Normal", "Booted", "it has started"),
        (Step::Cancelled, Cause::Install) => ("Normal", "Cancelled", "its network boot is no longer awaited"),
        (Step::Failed, Cause::Sleep) => ("Warning", "WakeFailed", NOT_BACK),
        (Step::Fenced, _) => ("Normal", "Fenced", "it is confirmed off, so its pods and volumes may move"),
        (Step::PoweringOn, _) => ("Normal", "PoweringOn", "starting it again"),
        (Step::Succeeded, _) => ("Normal", "Returned", "it runs again"),
        (Step::Cancelled, _) => ("Normal", "Cancelled", "it no longer needs to be powered off"),
        (Step::Failed, _) => ("Warning", "RepairFailed", "repairs have not helped; only spec.power On starts it again"),
    };
    (kind, reason(name, message))
}
