//! The health check `firewall`. It fails if the configured rules are not in force, so that an upgrade or a
//! configuration in try mode is rolled back if it leaves the machine without its firewall.

use std::time::Instant;

use super::{Status, Verdict};
use crate::config::Running;
use crate::machine::Machine;
use crate::subsystems::firewall::{self, trial};

pub(super) async fn check(machine: &Machine, running: &Running) -> Option<Verdict> {
    if let Some(problem) = firewall::problem(machine) {
        return Some((Status::Failed, problem));
    }
    // There is no verdict if no firewall is configured.
    running.config.machine.network.firewall.as_ref()?;
    // The rules are in force if a connection that is opened now would have to pass through them.
    let is_in_force = trial::has_passed(machine, &running.config, Instant::now());
    let (status, reason) = if !is_in_force {
        (Status::Failed, "the rules are not in force yet")
    } else if machine.reports.firewall.borrow().as_ref().is_some_and(|status| status.knows_nodes) {
        (Status::Ok, "the rules are in force")
    } else {
        (Status::Warning, "the Nodes could not be listed yet, so other machines may be shut out")
    };
    Some((status, reason.to_owned()))
}
