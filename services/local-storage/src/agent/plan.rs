//! Compares a LocalVolume or LocalSnapshot with what the node has. Pure.

use jiff::Timestamp;
use storage_api::{Disk, Problem, Reason, Record, Spec, Status};

/// The next thing to do about one object.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Create,
    /// Sets [`Record::sealed`] and the claim to those of the spec.
    Update,
    Expand,
    Erase,
    Report(Problem),
    Nothing,
}

/// `disk` is the one that the spec names, if the node offers it.
pub fn step(spec: &Spec, status: &Status, record: Option<&Record>, disk: Option<&Disk>) -> Step {
    let name = &spec.layout.disk;
    let failure = disk.map_or(Some("is not in machine.volumes"), |disk| disk.failure.as_deref());
    let report = |reason, message| Step::Report(Problem { reason, message });
    match (record, status.created.is_some(), failure) {
        (None, true, Some(failure)) if spec.erase => {
            let remedy = "bring it back, or remove the finalizer of this object to leave the data there";
            report(Reason::Failed, format!("the disk {name}: {failure}; {remedy}"))
        }
        (None, true, Some(failure)) => report(Reason::Failed, format!("the disk {name}: {failure}")),
        _ if spec.erase => Step::Erase,
        (None, true, None) => report(Reason::Lost, format!("its disk {name} was reset or replaced")),
        // A move waits for the last backup of the old volume.
        (None, false, _) if spec.replaces.is_some() && spec.source.is_none() => Step::Nothing,
        (None, false, _) => Step::Create,
        (Some(record), ..) if record.sealed != spec.sealed || record.claim_ref != spec.claim_ref => Step::Update,
        (Some(record), ..) if record.bytes < spec.bytes && record.kind == storage_api::Kind::Volume => Step::Expand,
        (Some(_), ..) => Step::Nothing,
    }
}

/// Returns the request of the spec that no backup has fulfilled yet.
pub fn open_request<'a>(spec: &'a Spec, record: &Record) -> Option<&'a String> {
    spec.backup_request.as_ref().filter(|request| record.backup.request.as_ref() != Some(request))
}

/// `period_start` is the last time on the schedule, if there is one.
pub fn is_backup_due(spec: &Spec, record: &Record, is_in_use: bool, period_start: Option<Timestamp>) -> bool {
    // The last backup before a move must have every write.
    let is_early = spec.sealed != record.sealed || (spec.sealed && is_in_use);
    let is_current = record.backup.last.as_ref().zip(period_start).is_some_and(|(last, start)| last.time >= start);
    !spec.erase && !is_early && (open_request(spec, record).is_some() || (spec.scheduled_backups && !is_current))
}

/// Returns true if the scheduler should hear of a change that no volume has caused. Logs and images cause many.
pub fn has_drifted(published: &[Disk], found: &[Disk]) -> bool {
    let is_close = |(old, new): (&Disk, &Disk)| {
        let is_same = Disk { available_bytes: old.available_bytes, ..new.clone() } == *old;
        is_same && old.available_bytes.abs_diff(new.available_bytes) <= old.available_bytes / 100
    };
    published.len() != found.len() || !published.iter().zip(found).all(is_close)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn data_is_made_once_and_erased_only_by_order() {
        let [had, new] = [json!({"created": "2026-01-01T00:00:00Z"}), json!({})];
        let [mounted, missing] = [json!({}), json!({"failure": "is not mounted"})];
        for (spec, status, record, disk, expected) in [
            (json!({}), &new, Value::Null, &mounted, "Create"),
            (json!({}), &had, Value::Null, &mounted, "Report(Problem { reason: Lost"),
            (json!({}), &had, Value::Null, &missing, "Report(Problem { reason: Failed"),
            (json!({}), &had, Value::Null, &Value::Null, "Report(Problem { reason: Failed"),
            (json!({"erase": true}), &had, Value::Null, &missing, "Report(Problem { reason: Failed"),
            (json!({"erase": true}), &new, Value::Null, &missing, "Erase"),
            (json!({"erase": true}), &had, json!({}), &mounted, "Erase"),
            (json!({"replaces": "old"}), &new, Value::Null, &mounted, "Nothing"),
            (json!({"sealed": true, "bytes": 2}), &had, json!({"bytes": 1}), &mounted, "Update"),
            (json!({"bytes": 2}), &had, json!({"bytes": 1}), &mounted, "Expand"),
            (json!({"bytes": 2}), &had, json!({"bytes": 1, "kind": "snapshot"}), &mounted, "Nothing"),
            (json!({"bytes": 1}), &had, json!({"bytes": 2}), &mounted, "Nothing"),
        ] {
            let record: Option<Record> = from_value(record).unwrap();
            let disk: Option<Disk> = from_value(disk.clone()).unwrap();
            let status = from_value(status.clone()).unwrap();
            let found = step(&from_value(spec.clone()).unwrap(), &status, record.as_ref(), disk.as_ref());
            assert!(format!("{found:?}").starts_with(expected), "{spec}: {found:?}");
        }
    }

    #[test]
    fn backups_follow_requests_and_the_schedule() {
        let at = |time: &str| json!({"backup": {"last": format!("n/s/c/v/20260101T{time}Z"), "request": "a"}});
        let sealed = json!({"sealed": true, "backupRequest": "b"});
        for (spec, record, is_in_use, expected) in [
            (json!({}), json!({}), true, false),
            (json!({"scheduledBackups": true}), json!({}), true, true),
            (json!({"scheduledBackups": true}), at("115959"), true, true),
            (json!({"scheduledBackups": true}), at("120000"), true, false),
            (json!({"backupRequest": "a"}), at("000000"), true, false),
            (json!({"backupRequest": "b"}), at("130000"), true, true),
            (sealed.clone(), json!({}), false, false),
            (sealed.clone(), json!({"sealed": true}), true, false),
            (sealed, json!({"sealed": true}), false, true),
        ] {
            let start = "2026-01-01T12:00:00Z".parse().ok();
            let found =
                is_backup_due(&from_value(spec.clone()).unwrap(), &from_value(record).unwrap(), is_in_use, start);
            assert_eq!(found, expected, "{spec}");
        }
    }
}
