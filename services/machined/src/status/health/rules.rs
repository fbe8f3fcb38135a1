//! The health check `rules`. A running daemon may still fail to program the kernel's rules for NetworkPolicies or
//! Services. Each such daemon keeps a marker file while it has changes pending, and this check fails if a marker file
//! is too old.

use std::time::Duration;

use daemon::pending;
use node_services::SERVICES;

use super::{Status, Verdict, worst};
use crate::machine::Machine;

/// The age at which pending changes count as a failure.
const LATE: Duration = Duration::from_secs(10);

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let mut late = Vec::new();
    for spec in SERVICES.iter().filter(|spec| !machine.is_switched_off(spec)) {
        let name = spec.name;
        if let Some(age) = pending::age(&machine.paths.at(pending::path(name)))
            && age >= LATE
        {
            let seconds = age.as_secs();
            late.push((
                Status::Failed,
                format!("{name} has had network rules pending for {seconds} s: see `cortenctl logs {name}`"),
            ));
        }
    }
    Some(worst(late, "no network rules are delayed"))
}
