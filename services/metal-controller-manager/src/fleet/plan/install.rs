//! The steps of the cause Install: PoweringOff (only to erase), PoweringOn, and an end.
//!
//! The operation stays open for as long as machined awaits the network boot.

use std::time::Duration;

use bmc::{Action, Power};

use super::context::MachineContext;
use super::steps::{Decision, Next, or_power_on, turn_back};
use crate::fleet::kinds::{Cause, OperationStep, PowerPolicy, ProvisioningStep};

/// A kubelet that runs has registered its deleted Node again by then.
const REGISTRATION: Duration = Duration::from_secs(30);

pub fn is_wanted(context: &MachineContext<'_>) -> bool {
    let machine = context.machine;
    machine.stage() == Some(ProvisioningStep::Booting)
        && (machine.spec.accepted || machine.is_to_be_erased())
        && machine.spec.bmc.is_some()
        && machine.spec.power != PowerPolicy::Off
        && !machine.status.control_plane
        && context.node.is_none()
}

/// The power is cut once for each order.
fn has_new_order(context: &MachineContext<'_>) -> bool {
    let machine = context.machine;
    machine.is_to_be_erased() && machine.status.last_operation.as_ref().is_none_or(|it| it.erase != machine.spec.erase)
}

pub fn begin(context: &MachineContext<'_>) -> Next {
    if or_power_on(context, Ok(Decision::Wait))? != Decision::Wait {
        // A server that has started since the last reading would miss its power cycle.
        let is_sure = context.memory.is_fresh(context.fleet.now);
        return Ok(if is_sure {
            Decision::Begin(Cause::Install, OperationStep::PoweringOn, 0)
        } else {
            Decision::Wait
        });
    }
    if !has_new_order(context) || !context.is_steady_for(REGISTRATION) {
        return Ok(Decision::Wait);
    }
    context.may_power_off().map(|()| Decision::Begin(Cause::Install, OperationStep::PoweringOff, 0))
}

pub fn next(context: &MachineContext<'_>, step: OperationStep) -> Next {
    let may_cut = is_wanted(context) && context.machine.is_to_be_erased() && !context.reads(Power::Off);
    match (step, context.machine.stage()) {
        (OperationStep::PoweringOff, _) if may_cut => {
            context.may_power_off().map(|()| Decision::Order(Action::ForceOff))
        }
        (OperationStep::PoweringOff, _) => Ok(turn_back(context)),
        _ if is_wanted(context) && has_new_order(context) => begin(context),
        // The second is a server that lost its power just as its Node returned.
        _ if is_wanted(context) || (context.node.is_some() && context.reads(Power::Off)) => {
            or_power_on(context, Ok(Decision::Wait))
        }
        (_, Some(ProvisioningStep::Installing | ProvisioningStep::Joining | ProvisioningStep::Provisioned)) => {
            Ok(Decision::Enter(OperationStep::Succeeded))
        }
        _ => Ok(Decision::Enter(OperationStep::Cancelled)),
    }
}
