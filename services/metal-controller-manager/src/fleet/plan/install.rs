//! The steps of the cause Install: PoweringOff (only to erase), PoweringOn, and an end.
//!
//! The operation stays open for as long as machined awaits the network boot.

use std::time::Duration;

use bmc::{Action, Power};

use super::case::Case;
use super::steps::{Move, Next, or_power_on, turn_back};
use crate::fleet::kinds::{Cause, PowerPolicy, Stage, Step};

/// A kubelet that runs has registered its deleted Node again by then.
const REGISTRATION: Duration = Duration::from_secs(30);

pub fn is_wanted(case: &Case<'_>) -> bool {
    let machine = case.machine;
    machine.stage() == Some(Stage::Booting)
        && (machine.spec.accepted || machine.is_to_be_erased())
        && machine.spec.bmc.is_some()
        && machine.spec.power != PowerPolicy::Off
        && !machine.status.control_plane
        && case.node.is_none()
}

/// The power is cut once for each order.
fn has_new_order(case: &Case<'_>) -> bool {
    let machine = case.machine;
    machine.is_to_be_erased() && machine.status.last_operation.as_ref().is_none_or(|it| it.erase != machine.spec.erase)
}

pub fn begin(case: &Case<'_>) -> Next {
    if or_power_on(case, Ok(Move::Wait))? != Move::Wait {
        // A server that has started since the last reading would miss its power cycle.
        let is_sure = case.memory.is_fresh(case.fleet.now);
        return Ok(if is_sure { Move::Begin(Cause::Install, Step::PoweringOn, 0) } else { Move::Wait });
    }
    if !has_new_order(case) || !case.is_steady_for(REGISTRATION) {
        return Ok(Move::Wait);
    }
    case.may_power_off().map(|()| Move::Begin(Cause::Install, Step::PoweringOff, 0))
}

pub fn next(case: &Case<'_>, step: Step) -> Next {
    let may_cut = is_wanted(case) && case.machine.is_to_be_erased() && !case.reads(Power::Off);
    match (step, case.machine.stage()) {
        (Step::PoweringOff, _) if may_cut => case.may_power_off().map(|()| Move::Order(Action::ForceOff)),
        (Step::PoweringOff, _) => Ok(turn_back(case)),
        _ if is_wanted(case) && has_new_order(case) => begin(case),
        // The second is a server that lost its power just as its Node returned.
        _ if is_wanted(case) || (case.node.is_some() && case.reads(Power::Off)) => or_power_on(case, Ok(Move::Wait)),
        (_, Some(Stage::Installing | Stage::Joining | Stage::Provisioned)) => Ok(Move::Enter(Step::Succeeded)),
        _ => Ok(Move::Enter(Step::Cancelled)),
    }
}
