//! Decides which steps of an SR-IOV plan to skip after a step has failed, or a virtual function has been allocated in
//! the meantime. PF stands for physical function, and "function" alone means a virtual function.

use std::collections::VecDeque;

use netlink::FunctionSetting;

use super::pf::PhysicalFunction;
use super::plan::{Holders, NO_DRIVER, Step};

/// Returns true if a step could disconnect a user of a function. Such a step needs a fresh check, because earlier steps
/// can take seconds, during which the function may be allocated.
pub(super) fn is_disruptive(pf: &PhysicalFunction, step: &Step) -> bool {
    match *step {
        Step::Count(_) | Step::Unbind(_) => true,
        Step::Set(number, FunctionSetting::Vlan(_)) => pf.functions[usize::from(number)].driver.is_some(),
        _ => false,
    }
}

/// Returns true if a pod or the machine is using what a step changes.
pub(super) fn is_held(pf: &PhysicalFunction, step: &Step, holders: &Holders) -> bool {
    match function_number(step) {
        Some(number) => pf.functions.get(usize::from(number)).is_some_and(|function| holders.of(function).is_some()),
        // A step on the PF affects the PF itself and all of its functions.
        None => pf.functions.iter().any(|function| holders.of(function).is_some()) || holders.of_pf(pf).is_some(),
    }
}

/// Drops the steps that depend on a `step` that was not performed: the steps of the same function, or all steps if
/// `step` concerns the PF.
pub(super) fn skip(step: &Step, rest: &mut VecDeque<Step>) {
    let Some(number) = function_number(step) else { return rest.clear() };
    let awaits_driver = |later: &Step| matches!(*later, Step::Override(n, _) | Step::Bind(n, _) if n == number);
    // The function is misconfigured if a setting was not applied and a driver was still to be bound.
    let is_misconfigured = matches!(step, Step::Set(..)) && rest.iter().any(awaits_driver);
    rest.retain(|later| function_number(later) != Some(number));
    // Block all drivers for this function. Otherwise, a driver that is loaded for the other functions would bind to
    // this one too, although settings such as its VLAN are missing.
    if is_misconfigured {
        rest.push_front(Step::Override(number, Some(NO_DRIVER.to_owned())));
    }
}

/// Returns the number of the function that a step changes, or `None` if the step concerns the PF.
fn function_number(step: &Step) -> Option<u16> {
    match *step {
        Step::LinkUp | Step::Autoprobe(_) | Step::Count(_) => None,
        Step::Unbind(number) | Step::Set(number, _) | Step::Override(number, _) | Step::Bind(number, _) => Some(number),
    }
}
