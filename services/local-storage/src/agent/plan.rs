//! The decisions of the agent that runs on each node. They compare a LocalVolume or LocalSnapshot with the CSI driver's
//! record of the data on the disk. All functions are pure.

use jiff::Timestamp;
use storage_api::{BackupStatus, Disk, Kind, Problem, Reason, Record, Spec, Status};

use crate::driver::Deleted;

/// The next thing to do for one object.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    Create,
    /// Replaces the record by [`updated_record`].
    Update,
    Expand,
    Erase,
    /// Takes the volume out of the trash.
    Undelete,
    /// Erases a never-used volume from the trash, because a new volume with the same name is to be created.
    Purge,
    /// The spec cannot be fulfilled, and the status should say why.
    Report(Problem),
    Nothing,
}

/// Decides the next step. `record` is `None` if the driver does not have the data. `disk` is the disk that the spec
/// names, if the node has that disk.
pub fn next_step(spec: &Spec, status: &Status, record: Option<&Record>, disk: Option<&Disk>) -> Step {
    if record.is_none() && has_existed(spec, status) {
        return step_for_missing_data(spec, disk);
    }
    // The spec is outdated if it comes from an older state of the cluster than the record on the disk.
    let is_outdated = record.is_some_and(|record| record.ownership().outranks(spec));
    if spec.erase && !is_outdated {
        return Step::Erase;
    }
    match record {
        // A volume that is moving here from another node is created only once the final backup of the old volume has
        // been set as `spec.source`.
        None if spec.replaces.is_some() && spec.source.is_none() => Step::Nothing,
        None => Step::Create,
        Some(record) if updated_record(spec, status, record) != *record => Step::Update,
        Some(_) if is_outdated => Step::Nothing,
        Some(record) if record.bytes < spec.bytes && record.kind == Kind::Volume => Step::Expand,
        Some(_) => Step::Nothing,
    }
}

/// Returns true if the node has had the data of this object.
pub fn has_existed(spec: &Spec, status: &Status) -> bool {
    status.created.is_some() || spec.recovered
}

/// Returns the record with the owner and the settings of the spec, unless the spec is outdated.
pub fn updated_record(spec: &Spec, status: &Status, record: &Record) -> Record {
    let mut record = record.clone();
    if is_request_replayed(spec, status, &record) {
        record.backup.request.clone_from(&spec.backup_request);
    }
    with_spec(spec, &record)
}

/// Returns true if a restore of the store has brought back a backup request together with the report of its backup. A
/// second backup could be of damaged data, and would push a good one out of the retention.
fn is_request_replayed(spec: &Spec, status: &Status, record: &Record) -> bool {
    let time = |backup: &BackupStatus| backup.last.as_ref().map(|last| last.time);
    // The record is behind the status if it could not be saved. A move must then not use its older backup.
    spec.backup_request.is_some()
        && spec.backup_request == status.backup.request
        && time(&record.backup) >= time(&status.backup)
}

fn with_spec(spec: &Spec, record: &Record) -> Record {
    if record.ownership().outranks(spec) {
        // The spec is outdated. If it names a former owner, seal the volume so that the pods of that owner cannot use
        // it.
        let is_for_former_owner = spec.claim_ref.uid != record.claim_ref.uid;
        return Record { sealed: record.sealed || is_for_former_owner, ..record.clone() };
    }
    let Spec { claim_ref, sealed, mut generation, replaced_by, released, retained, scheduled_backups, .. } =
        spec.clone();
    // The control plane raises the generation when it removes a seal, but a restore of the store does not. Pods may
    // write from now on, so the sealed spec, with the final backup of its move, must be outdated if it comes back.
    if record.sealed && !sealed && generation == record.generation && generation > 0 {
        generation = generation.saturating_add(1);
    }
    let mut updated =
        Record { claim_ref, sealed, generation, replaced_by, released, retained, scheduled_backups, ..record.clone() };
    // Otherwise `health` would report the failure for ever, because no later backup clears it.
    if !scheduled_backups && pending_request(spec, record).is_none() {
        updated.backup.failure = None;
    }
    updated
}

/// Decides about a LocalVolume whose data is in the trash.
pub fn step_for_deleted_volume(spec: &Spec, status: &Status, deleted: &Deleted) -> Step {
    let record = &deleted.record;
    if spec.erase {
        return Step::Erase;
    }
    if spec.recovered && spec.generation > record.generation {
        return Step::Undelete;
    }
    // A volume gets its first generation with its PersistentVolume. Before that, no pod can have written to it.
    if record.generation == 0 && !has_existed(spec, status) {
        return Step::Purge;
    }
    // The controller responds to a new volume that is `Lost` by creating it again. That cannot succeed while the old
    // data is in the trash, so a new volume is reported as `Failed`.
    let reason = if has_existed(spec, status) { Reason::Lost } else { Reason::Failed };
    let time = Timestamp::try_from(deleted.time).unwrap_or_default().strftime("%FT%TZ");
    let command = format!("cortenctl volumes undelete {} --volume {}", spec.claim_ref, record.id);
    let message = format!("it was deleted at {time}, and `{command}` brings it back until it leaves the trash");
    Step::Report(Problem { reason, message })
}

/// Decides about data that once existed and that the driver does not have now. Such data is never created again,
/// because an empty volume would hide the loss.
fn step_for_missing_data(spec: &Spec, disk: Option<&Disk>) -> Step {
    let name = &spec.layout.disk;
    let report = |reason, message| Step::Report(Problem { reason, message });
    let disk_failure = match disk {
        Some(disk) => disk.failure.as_deref(),
        None => Some("is not in machine.volumes"),
    };
    match disk_failure {
        Some(failure) if spec.erase => {
            let remedy = "bring it back, or remove the finalizer of this object to leave the data there";
            report(Reason::Failed, format!("the disk {name}: {failure}; {remedy}"))
        }
        Some(failure) => report(Reason::Failed, format!("the disk {name}: {failure}")),
        None if spec.erase => Step::Erase,
        None => report(Reason::Lost, format!("it was erased, or its disk {name} was reset or replaced")),
    }
}

/// Returns `spec.backupRequest` if no backup has fulfilled it yet.
pub fn pending_request<'a>(spec: &'a Spec, record: &Record) -> Option<&'a String> {
    spec.backup_request.as_ref().filter(|request| record.backup.request.as_ref() != Some(request))
}

/// Returns true if a backup should be taken now. `period_start` is the latest scheduled time that has passed, if there
/// is a schedule.
pub fn is_backup_due(spec: &Spec, record: &Record, is_in_use: bool, period_start: Option<Timestamp>) -> bool {
    // Before a move, a volume is sealed so that no new pod can use it. The final backup must contain every write, so it
    // waits until the record is sealed too and the last pod has gone.
    let must_wait = spec.sealed != record.sealed || (spec.sealed && is_in_use);
    if spec.erase || must_wait {
        return false;
    }
    // Without a `period_start`, no backup counts as recent enough.
    let has_backup_of_period = match (&record.backup.last, period_start) {
        (Some(last), Some(start)) => last.time >= start,
        _ => false,
    };
    pending_request(spec, record).is_some() || (spec.scheduled_backups && !has_backup_of_period)
}

/// Returns true if the available space of a disk differs from the published one by more than 1%, or if anything else
/// about the disks differs.
pub fn has_drifted(published: &[Disk], measured: &[Disk]) -> bool {
    let is_close = |(old, new): (&Disk, &Disk)| {
        let is_otherwise_equal = Disk { available_bytes: old.available_bytes, ..new.clone() } == *old;
        is_otherwise_equal && old.available_bytes.abs_diff(new.available_bytes) <= old.available_bytes / 100
    };
    published.len() != measured.len() || !published.iter().zip(measured).all(is_close)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn data_is_created_once_and_erased_only_on_request() {
        let created = json!({"created": "2026-01-01T00:00:00Z"});
        let new = json!({});
        let mounted = json!({});
        let unmounted = json!({"failure": "is not mounted"});
        let report = |reason, message: &str| Step::Report(Problem { reason, message: message.to_owned() });
        let failed = |message| report(Reason::Failed, message);
        let lost = "it was erased, or its disk DATA was reset or replaced";
        let cannot_erase = "the disk DATA: is not mounted; bring it back, or remove the finalizer of this object to \
                            leave the data there";
        // A null record or disk is missing from the node. DATA is the default disk.
        for (spec, status, record, disk, expected) in [
            (json!({}), &new, Value::Null, &mounted, Step::Create),
            (json!({}), &created, Value::Null, &mounted, report(Reason::Lost, lost)),
            (json!({"recovered": true}), &new, Value::Null, &mounted, report(Reason::Lost, lost)),
            // An outdated spec neither erases, nor expands, nor unseals a volume.
            (json!({"erase": true, "bytes": 2}), &created, json!({"generation": 1}), &mounted, Step::Nothing),
            (json!({}), &created, json!({"generation": 1, "sealed": true}), &mounted, Step::Nothing),
            // A volume is sealed against its former owner.
            (json!({"claimRef": {"uid": "former"}}), &created, json!({"generation": 1}), &mounted, Step::Update),
            (json!({}), &created, Value::Null, &unmounted, failed("the disk DATA: is not mounted")),
            (json!({}), &created, Value::Null, &Value::Null, failed("the disk DATA: is not in machine.volumes")),
            // Erasing is refused only if the data may still exist on a disk that is unavailable.
            (json!({"erase": true}), &created, Value::Null, &unmounted, failed(cannot_erase)),
            (json!({"erase": true}), &created, Value::Null, &mounted, Step::Erase),
            (json!({"erase": true}), &new, Value::Null, &unmounted, Step::Erase),
            (json!({"erase": true}), &created, json!({}), &mounted, Step::Erase),
            // A move has no source yet.
            (json!({"replaces": "old"}), &new, Value::Null, &mounted, Step::Nothing),
            // An update comes before an expansion.
            (json!({"sealed": true, "bytes": 2}), &created, json!({"bytes": 1}), &mounted, Step::Update),
            (json!({"bytes": 2}), &created, json!({"bytes": 1}), &mounted, Step::Expand),
            // Snapshots never grow, and volumes never shrink.
            (json!({"bytes": 2}), &created, json!({"bytes": 1, "kind": "snapshot"}), &mounted, Step::Nothing),
            (json!({"bytes": 1}), &created, json!({"bytes": 2}), &mounted, Step::Nothing),
        ] {
            let record: Option<Record> = from_value(record).unwrap();
            let disk: Option<Disk> = from_value(disk.clone()).unwrap();
            let status = from_value(status.clone()).unwrap();
            let found = next_step(&from_value(spec.clone()).unwrap(), &status, record.as_ref(), disk.as_ref());
            assert_eq!(found, expected, "{spec}");
        }
    }

    #[test]
    fn removing_a_seal_raises_the_generation() {
        // Each state is a generation, and whether the volume is sealed.
        for (spec, record, expected) in [
            // A restore of the store has removed a move, and a second restore brings it back.
            ((1, false), (1, true), (2, false)),
            ((1, true), (2, false), (2, false)),
            // The control plane has raised the generation itself.
            ((2, false), (1, true), (2, false)),
            ((1, false), (1, false), (1, false)),
            ((1, true), (1, true), (1, true)),
            // The control plane of an earlier release knows no generations, and would never catch up.
            ((0, false), (0, true), (0, false)),
        ] {
            let updated = with_spec(
                &Spec { generation: spec.0, sealed: spec.1, ..Spec::default() },
                &Record { generation: record.0, sealed: record.1, ..Record::default() },
            );
            assert_eq!((updated.generation, updated.sealed), expected, "{spec:?} {record:?}");
        }
    }

    #[test]
    fn a_failed_backup_is_forgotten_once_no_backup_is_wanted() {
        let record = from_value(json!({"backup": {"failure": "403", "request": "a"}})).unwrap();
        for (spec, is_kept) in [
            (json!({"scheduledBackups": true}), true),
            (json!({"backupRequest": "b"}), true),
            (json!({"backupRequest": "a"}), false),
            (json!({}), false),
        ] {
            let updated = with_spec(&from_value(spec.clone()).unwrap(), &record);
            assert_eq!(updated.backup.failure.is_some(), is_kept, "{spec}");
        }
    }

    #[test]
    fn a_restored_request_that_was_fulfilled_causes_no_backup() {
        let id = |time: &str| format!("n/s/c/v/20260101T{time}Z");
        let backup = |request: &str, time: &str| json!({"backup": {"last": id(time), "request": request}});
        let spec = from_value(json!({"backupRequest": "a"})).unwrap();
        for (status, record, is_due) in [
            (backup("a", "100000"), backup("b", "110000"), false),
            (backup("b", "110000"), backup("b", "110000"), true),
            (backup("a", "110000"), backup("b", "100000"), true),
        ] {
            let record = updated_record(&spec, &from_value(status.clone()).unwrap(), &from_value(record).unwrap());
            assert_eq!(is_backup_due(&spec, &record, false, None), is_due, "{status}");
        }
    }

    #[test]
    fn backups_follow_requests_and_the_schedule() {
        // Builds a record whose last backup was taken at `time` (HHMMSS) and fulfilled the request "a".
        let backed_up_at =
            |time: &str| json!({"backup": {"last": format!("n/s/c/v/20260101T{time}Z"), "request": "a"}});
        let sealed = json!({"sealed": true, "backupRequest": "b"});
        // The current period of the schedule began at 12:00:00.
        for (spec, record, is_in_use, expected) in [
            (json!({}), json!({}), true, false),
            (json!({"scheduledBackups": true}), json!({}), true, true),
            (json!({"scheduledBackups": true}), backed_up_at("115959"), true, true),
            (json!({"scheduledBackups": true}), backed_up_at("120000"), true, false),
            // The request "a" is fulfilled already, but "b" is not.
            (json!({"backupRequest": "a"}), backed_up_at("000000"), true, false),
            (json!({"backupRequest": "b"}), backed_up_at("130000"), true, true),
            // The final backup of a move waits until the record is sealed and the volume is unused.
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
