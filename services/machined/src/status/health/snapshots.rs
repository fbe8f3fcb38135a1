//! The health check `snapshots`, which shows the newest scheduled snapshot of the store in each destination. A failure
//! is only a warning, since the cluster still works.

use super::{Status, Verdict};
use crate::machine::Machine;
use crate::machine::reports::Backup;

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let backups = machine.reports.snapshots.borrow();
    let (statuses, reasons): (Vec<Status>, Vec<String>) = backups.iter().map(evaluate).unzip();
    // There is no verdict if there is no destination.
    let worst_status = statuses.into_iter().max()?;
    Some((worst_status, reasons.join("; ")))
}

fn evaluate((destination, backup): (&String, &Backup)) -> Verdict {
    let newest = backup.newest.map_or("none seen yet".to_owned(), |time| format!("newest from {time}"));
    match &backup.failure {
        None => (Status::Ok, format!("{destination}: {newest}")),
        Some(failure) => (Status::Warning, format!("{destination}: {failure} ({newest})")),
    }
}
