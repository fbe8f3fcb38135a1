//! Shows, before a restore of the store (Corten's etcd), which volumes will disagree with the restored objects.
//!
//! The records on the machines' disks say when each volume was created, deleted, or got its present owner. This module
//! compares these times with the time of the snapshot, so it relies on the machines' clocks. The checks that protect
//! the volumes after a restore do not rely on the clocks.

use std::time::Duration;

use jiff::Timestamp;
use machine_api::v1::{Volume, VolumesRequest};
use storage_api::Record;

use crate::Global;
use crate::connect::Client;
use crate::machines::Machines;
use crate::output::{one_line, printable};

/// A restore is often needed because machines are down, and must not wait long for them.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Prints the volumes that have changed since `time`, which is in RFC 3339. Errors only cause a warning.
pub(super) async fn print(time: &str, global: &Global) {
    let outcome = tokio::time::timeout(TIMEOUT, print_each(time, global)).await;
    if let Err(error) = outcome.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        eprintln!("cortenctl: not all volumes could be checked for changes since then: {}", one_line(&error));
    }
}

async fn print_each(time: &str, global: &Global) -> anyhow::Result<()> {
    let since: Timestamp = time.parse()?;
    let machines = Machines::find(&global.without_nodes()).await?;
    let is_complete = machines.require_complete().is_ok();
    // Each machine's lines are printed as they arrive, so that a slow machine does not hide those of the others.
    let ask = async |node: &str, mut client: Client| {
        let found = client.volume_records(VolumesRequest {}).await?.into_inner();
        for change in found.volumes.iter().chain(&found.deleted).filter_map(|volume| describe(volume, since)) {
            eprintln!("{node}: {}", printable(&change));
        }
        for change in found.volumes.iter().filter_map(|volume| describe_backup_label(volume, since)) {
            eprintln!("{node}: {}", printable(&change));
        }
        Ok(())
    };
    machines.run_concurrently(ask).await.outcome()?;
    anyhow::ensure!(is_complete, "only one machine is known; run `cortenctl health` after the restore");
    Ok(())
}

/// Says what has happened to a volume since the snapshot, and what that means after the restore.
fn describe(volume: &Volume, since: Timestamp) -> Option<String> {
    let record: Record = serde_json::from_str(&volume.record).ok()?;
    let is_later = |time: &str| time.parse::<Timestamp>().is_ok_and(|time| time >= since);
    let is_new = is_later(&record.created);
    // A volume's generation is raised when it is given to a claim, is replaced, or stays after an aborted replacement.
    let has_new_generation = is_later(&record.generation_time);
    let is_deleted = !volume.deletion_time.is_empty();
    let change = match &record.replaced_by {
        // The volume is newer than the snapshot, but it is already deleted or replaced, so it will not have to be
        // bound after the restore.
        successor if is_new && (is_deleted || (record.released && successor.is_some())) => return None,
        _ if is_new && record.released => "was created and released later, and will stay without a PVC".to_owned(),
        _ if is_new => "was created later, and will have to be bound to its PVC".to_owned(),
        Some(successor) if has_new_generation => format!("was later replaced by {successor}, and no pod will get it"),
        _ if is_later(&volume.deletion_time) => "was deleted later, and will stay in the trash".to_owned(),
        // The restored spec has a lower generation than the record on the disk, so the node will not follow it.
        _ if has_new_generation && !is_deleted => {
            "was later bound, retained or kept by an aborted replacement, and will stay that way".to_owned()
        }
        _ => return None,
    };
    Some(format!("the volume {} of {} {change}", record.id, record.claim_ref))
}

/// Names a claim whose volume has been backed up on the schedule only since the snapshot.
fn describe_backup_label(volume: &Volume, since: Timestamp) -> Option<String> {
    let record: Record = serde_json::from_str(&volume.record).ok()?;
    let labelled: Timestamp = record.backup_label?.since.parse().ok()?;
    let claim = record.claim_ref;
    (labelled >= since)
        .then(|| format!("the PVC {claim} may have been labeled for backups later, and would lose the label"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_backup_label_is_shown_if_it_is_newer_than_the_snapshot() {
        let snapshot = "2026-01-02T00:00:00Z".parse().unwrap();
        for (record, is_shown) in [
            (json!({}), false),
            (json!({"backupLabel": {"since": "2026-01-01T00:00:00Z"}}), false),
            (json!({"backupLabel": {"since": "2026-01-03T00:00:00Z"}}), true),
        ] {
            let volume = Volume { record: record.to_string(), ..Volume::default() };
            assert_eq!(describe_backup_label(&volume, snapshot).is_some(), is_shown, "{record}");
        }
    }

    #[test]
    fn only_changes_since_the_snapshot_are_shown() {
        let [before, snapshot, after] = ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"];
        // Each row has a volume's record, the time of its deletion (empty if it still exists), and a part of the
        // expected description.
        for (record, deletion_time, expected) in [
            (json!({"created": before, "generationTime": before}), "", None),
            (json!({"created": before}), before, None),
            (json!({"created": after}), after, None),
            (json!({"created": after}), "", Some("was created later")),
            (json!({"created": after, "released": true}), "", Some("created and released later")),
            (json!({"created": before}), after, Some("was deleted later")),
            (
                json!({"created": before, "generationTime": after, "replacedBy": "b"}),
                after,
                Some("later replaced by b"),
            ),
            (json!({"created": before, "generationTime": after}), "", Some("and will stay that way")),
        ] {
            let volume =
                Volume { record: record.to_string(), deletion_time: deletion_time.into(), ..Volume::default() };
            match (describe(&volume, snapshot.parse().unwrap()), expected) {
                (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
                (found, expected) => assert_eq!(found.as_deref(), expected, "{record}"),
            }
        }
    }
}
