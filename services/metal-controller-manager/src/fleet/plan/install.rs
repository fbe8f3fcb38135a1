//! The state machine of operations with the cause Install, which make a server boot from the network so that machined
//! can install it.
//!
//! The steps are PoweringOff, PoweringOn, and then Succeeded or Cancelled. PoweringOff happens only if `spec.erase`
//! asks for the reinstallation of a running server. The operation stays open for as long as machined awaits the boot.

use std::time::Duration;

use bmc::{Action, Power};
use metal_api::{Cause, OperationStep, ProvisioningStep};

use super::context::{MachineContext, SETTLE_TIME};
use super::steps::{Decision, end_power_off, power_on_if_off};
use crate::fleet::reason::Reason;

/// The time within which a running kubelet registers its Node again after the Node has been deleted. A server whose
/// Node has been absent for less time may still be in use.
const REGISTRATION_TIME: Duration = Duration::from_secs(30);
/// If machined has awaited the network boot for longer than this, the Machine may come from a restored snapshot of the
/// store, and its Node may be missing only because the snapshot is older.
const MAX_BOOTING_AGE: Duration = Duration::from_secs(120);

/// Returns true if machined is waiting for this server to boot from the network, and the server may be started for its
/// installation.
pub fn is_wanted(context: &MachineContext<'_>) -> bool {
    let machine = context.machine;
    machine.provisioning_step() == Some(ProvisioningStep::Booting)
        && (machine.spec.accepted || machine.has_pending_erase_request())
        && machine.spec.bmc.is_some()
        && !context.wants_off()
        && !machine.status.fleet.control_plane
        && context.node.is_none()
}

/// Returns true if no operation has been started for the current `spec.erase`. Each request cuts the power only once.
fn has_unhandled_erase_request(context: &MachineContext<'_>) -> bool {
    let machine = context.machine;
    let last_operation = machine.status.fleet.last_operation.as_ref();
    machine.has_pending_erase_request() && last_operation.is_none_or(|operation| operation.erase != machine.spec.erase)
}

/// Decides whether to begin an operation, for a Machine for which [`is_wanted`] is true.
pub fn begin(context: &MachineContext<'_>) -> Result<Decision, Reason> {
    // `power_on_if_off` sends nothing itself. It returns `Wait` unless the server is off or has only Wake-on-LAN.
    let may_be_off = power_on_if_off(context)? != Decision::Wait;
    if may_be_off {
        // The power reading must be fresh. If the server has started since the reading, a power-on does nothing, and
        // the server would miss the power cycle that an erase request needs.
        if !context.has_fresh_reading() {
            return Ok(Decision::Wait);
        }
        return Ok(Decision::begin(Cause::Install, OperationStep::PoweringOn));
    }
    // The server is on. Its power is cut only for a new erase request, and only once its Node has stayed absent for
    // a while. After a restore, the longer wait lets the kubelet reconnect, and machined refuse the request.
    let provisioning = context.machine.status.provisioning.as_ref();
    let is_recent = provisioning.is_some_and(|status| context.snapshot.is_recent(&status.since, MAX_BOOTING_AGE));
    let wait = if is_recent { REGISTRATION_TIME } else { SETTLE_TIME };
    if !has_unhandled_erase_request(context) || !context.step_and_readiness_unchanged_for(wait) {
        return Ok(Decision::Wait);
    }
    context.may_power_off()?;
    Ok(Decision::begin(Cause::Install, OperationStep::PoweringOff))
}

/// Decides how to continue an operation that has reached `step`.
pub fn advance(context: &MachineContext<'_>, step: OperationStep) -> Result<Decision, Reason> {
    if step == OperationStep::PoweringOff {
        let is_erase_still_wanted = is_wanted(context) && context.machine.has_pending_erase_request();
        if !is_erase_still_wanted || context.bmc_reports(Power::Off) {
            return Ok(end_power_off(context));
        }
        context.may_power_off()?;
        return Ok(Decision::Send(Action::ForceOff));
    }
    // The step is PoweringOn from here on. A new erase request needs a new operation.
    if is_wanted(context) && has_unhandled_erase_request(context) {
        return begin(context);
    }
    // If the Node returned just as the power was cut, the server must be started again without being installed.
    let was_cut_too_late = context.node.is_some() && context.bmc_reports(Power::Off);
    if is_wanted(context) || was_cut_too_late {
        return power_on_if_off(context);
    }
    // The operation ends here. It has succeeded if the provisioning has got past the network boot.
    match context.machine.provisioning_step() {
        Some(ProvisioningStep::Installing | ProvisioningStep::Joining | ProvisioningStep::Provisioned) => {
            Ok(Decision::Enter(OperationStep::Succeeded))
        }
        _ => Ok(Decision::Enter(OperationStep::Cancelled)),
    }
}
