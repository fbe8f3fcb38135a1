//! The settings that subsystems could not apply. They are a warning, since the machine runs without them.

use super::{Status, Verdict};
use crate::machine::Machine;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let statuses = machine.reports.subsystems.borrow();
    let problems: Vec<&str> = statuses.values().flat_map(|status| &status.problems).map(String::as_str).collect();
    (!problems.is_empty()).then(|| (Status::Warning, problems.join("; ")))
}
