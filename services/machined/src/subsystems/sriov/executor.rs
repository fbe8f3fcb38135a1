//! Decides which steps to skip while a plan is executed, after a failure or a new allocation. Pure.

use std::collections::VecDeque;

use netlink::FunctionSetting;

use super::pf::PhysicalFunction;
use super::plan::{Holders, NO_DRIVER, Step};

/// Returns true if a step could disconnect a user of a function. Drivers take seconds, in which a function may be
/// allocated.
pub(super) fn is_disruptive(pf: &PhysicalFunction, step: &Step) -> bool {
    match *step {
        Step::Count(_) | Step::Unbind(_) => true,
        Step::Set(number, FunctionSetting::Vlan(_)) => pf.functions[usize::from(number)].driver.is_some(),
        _ => false,
    }
}

/// Returns true if a pod or the machine is using what a step changes.
pub(super) fn is_held(pf: &PhysicalFunction, step: &Step, holders: &Holders) -> bool {
    let mut functions = (0..).zip(&pf.functions).filter(|(number, _)| function(step).is_none_or(|n| n == *number));
    functions.any(|(_, function)| holders.of(function).is_some())
        || (function(step).is_none() && holders.of_pf(pf).is_some())
}

/// Drops the steps that depend on one that was not made: those of its function, or all if it concerns the PF.
pub(super) fn skip(step: &Step, rest: &mut VecDeque<Step>) {
    let Some(number) = function(step) else { return rest.clear() };
    let awaits_driver = |later: &Step| matches!(*later, Step::Override(n, _) | Step::Bind(n, _) if n == number);
    let is_exposed = matches!(step, Step::Set(..)) && rest.iter().any(awaits_driver);
    rest.retain(|later| function(later) != Some(number));
    // A driver that is loaded for the other functions would take this one too, although it is outside its VLAN.
    if is_exposed {
        rest.push_front(Step::Override(number, Some(NO_DRIVER.to_owned())));
    }
}

fn function(step: &Step) -> Option<u16> {
    match *step {
        Step::Raise | Step::Autoprobe(_) | Step::Count(_) => None,
        Step::Unbind(number) | Step::Set(number, _) | Step::Override(number, _) | Step::Bind(number, _) => Some(number),
    }
}
