//! Keeps an outdated step of an operation (a power cycle in `status.lastOperation`) from cutting a server's power.
//!
//! A step is *inherited* if this leader has neither recorded it nor seen the server off during it. It comes from an
//! earlier leader or from a restored snapshot of the store, and the controller cannot tell which. After a restore, the
//! operation may have ended long ago, and the Node is as outdated as the Machine until its kubelet reports again.

use std::time::Duration;

use bmc::{Action, Power};
use metal_api::OperationStep;

use super::context::MachineContext;
use super::steps::Decision;
use crate::fleet::reason::{Reason, reason};

/// The time within which a running kubelet corrects a restored Node. It sends an unchanged status every five minutes.
const REPORT_TIME: Duration = Duration::from_secs(360);
/// A step that began more recently than this comes from an earlier leader, and continues at once. The time is too short
/// for a server to recover and for the store to be restored afterwards.
const MAX_RECENT_AGE: Duration = Duration::from_secs(120);

/// Returns `decision`, unless an inherited step would cut the power of a server that may be healthy.
pub fn review(context: &MachineContext<'_>, decision: Decision) -> Result<Decision, Reason> {
    if !context.observed.is_step_inherited || !context.bmc_reports(Power::On) {
        return Ok(decision);
    }
    let is_fenced = context.machine.operation_step() == Some(OperationStep::Fenced);
    // A server is fenced only while its Node is not Ready, so this one has been started since. Its kubelet stops the
    // pods that were deleted meanwhile. Ending the operation removes the taint, which would evict all other pods.
    if is_fenced && context.is_node_ready() {
        if context.wants_off() {
            return Err(reason(
                "Started",
                "it is recorded as powered off, but is running and is left on; set spec.power to Auto",
            ));
        }
        return Ok(Decision::Enter(OperationStep::Cancelled));
    }
    let gives_up_on_shutdown = decision == Decision::Enter(OperationStep::PoweringOff) && !context.is_node_ready();
    if decision != Decision::Send(Action::ForceOff) && !gives_up_on_shutdown {
        return Ok(decision);
    }
    // The server may not have been asked to shut down since it last started.
    if context.is_node_ready() && context.wants_off() {
        return Ok(Decision::Enter(OperationStep::ShuttingDown));
    }
    let operation = context.machine.active_operation();
    let is_recent = operation.is_some_and(|operation| context.snapshot.is_recent(&operation.since, MAX_RECENT_AGE));
    if !is_recent && !context.step_and_readiness_unchanged_for(REPORT_TIME) {
        return Err(reason(
            "GracePeriod",
            "the operation was started by a previous leader and may be outdated, so the Node has six minutes to report",
        ));
    }
    Ok(decision)
}
