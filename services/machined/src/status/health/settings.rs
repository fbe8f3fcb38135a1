//! The health check `machine-settings`, which lists the settings that subsystems could not apply. It only warns, since
//! the machine runs without them.

use super::{Status, Verdict};
use crate::machine::Machine;
use crate::subsystems::{firewall, layers, virtual_ip};

/// The subsystems that have a health check of their own.
const CHECKED_ELSEWHERE: [&str; 3] = [firewall::NAME, layers::NAME, virtual_ip::NAME];

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let statuses = machine.reports.subsystems.borrow();
    let shown = statuses.iter().filter(|(name, _)| !CHECKED_ELSEWHERE.contains(*name));
    let problems: Vec<&str> = shown.flat_map(|(_, status)| &status.problems).map(String::as_str).collect();
    if problems.is_empty() { None } else { Some((Status::Warning, problems.join("; "))) }
}
