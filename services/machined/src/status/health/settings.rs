//! The settings that subsystems could not apply. They are a warning, since the machine runs without them.

use super::{Status, Verdict};
use crate::machine::Machine;
use crate::subsystems::{firewall, layers, virtual_ip};

/// The subsystems whose problems a check of their own shows.
const CHECKED_ELSEWHERE: [&str; 3] = [firewall::NAME, layers::NAME, virtual_ip::NAME];

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let statuses = machine.reports.subsystems.borrow();
    let shown = statuses.iter().filter(|(name, _)| !CHECKED_ELSEWHERE.contains(*name));
    let problems: Vec<&str> = shown.flat_map(|(_, status)| &status.problems).map(String::as_str).collect();
    (!problems.is_empty()).then(|| (Status::Warning, problems.join("; ")))
}
