//! The health check `snapshots`, which shows the newest scheduled snapshot of the store in each destination, and the
//! newest backup of the machines' configurations. A failure is only a warning, since the cluster still works.

use jiff::Timestamp;

use super::{Status, Verdict};
use crate::machine::Machine;
use crate::machine::reports::{Backup, ConfigBackup};

pub(super) async fn check(machine: &Machine) -> Option<Verdict> {
    let backups = machine.reports.snapshots.borrow();
    let mut verdicts: Vec<Verdict> = backups.iter().map(evaluate).collect();
    if backups.keys().any(|destination| destination.starts_with("s3://")) {
        verdicts.push(evaluate_configurations(machine.reports.configurations.borrow().as_ref()));
    }
    let (statuses, reasons): (Vec<Status>, Vec<String>) = verdicts.into_iter().unzip();
    // There is no verdict if there is no destination.
    let worst_status = statuses.into_iter().max()?;
    Some((worst_status, reasons.join("; ")))
}

fn evaluate((destination, backup): (&String, &Backup)) -> Verdict {
    let newest = newest(backup.newest);
    match &backup.failure {
        None => (Status::Ok, format!("{destination}: {newest}")),
        Some(failure) => (Status::Warning, format!("{destination}: {failure} ({newest})")),
    }
}

fn evaluate_configurations(backup: Option<&ConfigBackup>) -> Verdict {
    let Some(backup) = backup else {
        return (Status::Ok, "configurations are not backed up without cluster.snapshots.recoveryKey".to_owned());
    };
    let mut text = newest(backup.newest);
    if let Some(failure) = &backup.failure {
        return (Status::Warning, format!("configurations: {failure} ({text})"));
    }
    if !backup.missing.is_empty() {
        return (Status::Warning, format!("configurations: the backup lacks {} ({text})", some_of(&backup.missing)));
    }
    if !backup.awaited.is_empty() {
        text = format!("waiting for {} ({text})", some_of(&backup.awaited));
    }
    if !backup.unread.is_empty() {
        text = format!("{text}, with earlier entries for {}, which cannot be read now", some_of(&backup.unread));
    }
    (Status::Ok, format!("configurations: {text}"))
}

fn newest(time: Option<Timestamp>) -> String {
    time.map_or("none seen yet".to_owned(), |time| format!("newest from {time}"))
}

fn some_of(machines: &[String]) -> String {
    const SHOWN: usize = 3;
    match machines.len() {
        ..=SHOWN => machines.join(", "),
        all => format!("{} and {} more", machines[..SHOWN].join(", "), all - SHOWN),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_failure_or_a_missing_machine_is_a_warning() {
        let fine = || ConfigBackup { newest: Some(Timestamp::UNIX_EPOCH), ..ConfigBackup::default() };
        let names = |text: &str| text.chars().map(String::from).collect();
        for (backup, status, text) in [
            (None, Status::Ok, "not backed up"),
            (Some(ConfigBackup::default()), Status::Ok, "configurations: none seen yet"),
            (Some(fine()), Status::Ok, "configurations: newest from 1970-01-01T00:00:00Z"),
            (Some(ConfigBackup { awaited: names("a"), ..fine() }), Status::Ok, "configurations: waiting for a"),
            (Some(ConfigBackup { unread: names("ab"), ..fine() }), Status::Ok, "earlier entries for a, b"),
            (Some(ConfigBackup { missing: names("abcde"), ..fine() }), Status::Warning, "lacks a, b, c and 2 more"),
            (Some(ConfigBackup { failure: Some("denied".into()), ..fine() }), Status::Warning, "denied (newest from"),
        ] {
            let (found, reason) = evaluate_configurations(backup.as_ref());
            assert!(found == status && reason.contains(text), "{text}: {reason}");
        }
    }
}
