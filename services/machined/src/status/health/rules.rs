//! The rules of NetworkPolicies and Services: a running service may still fail to put them in force.

use std::time::Duration;

use daemon::pending;
use node_services::SERVICES;

use super::{Status, Verdict, worst};
use crate::machine::Machine;

const LATE: Duration = Duration::from_secs(10);

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let late = SERVICES.iter().filter(|spec| !machine.is_switched_off(spec)).filter_map(|spec| {
        let name = spec.name;
        let seconds = pending::age(&machine.paths.at(pending::path(name))).filter(|age| *age >= LATE)?.as_secs();
        Some((Status::Failed, format!("the rules of {name} are {seconds} s late: see `cortenctl logs {name}`")))
    });
    Some(worst(late, "none are late"))
}
