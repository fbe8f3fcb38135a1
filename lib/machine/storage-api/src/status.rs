//! The statuses that a node writes for its volumes, its snapshots and its StorageNode.
//!
//! A node is trusted less than the control plane. The schema therefore limits the length of every text, and every value
//! that the schema admits can be deserialized, so that a node cannot hide an object from the controller.
//!
//! The doc comments of the fields are the descriptions that `kubectl explain` shows.

use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Number;

use crate::{BackupId, Format, Orphan, Ownership, Source};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// The metadata.generation that the node had seen when it wrote this status.
    #[serde(deserialize_with = "saturating_i64")]
    pub observed_generation: i64,
    /// The time at which the node created the data. It is never cleared, so that a node that has lost the data does not
    /// create an empty volume in its place.
    #[schemars(extend("format" = "date-time"))]
    pub created: Option<String>,
    /// The actual format of the data.
    pub format: Option<Format>,
    /// The actual size in bytes.
    #[serde(deserialize_with = "saturating_u64")]
    pub bytes: u64,
    /// The problem that prevents the node from applying the spec, if there is one.
    pub problem: Option<Problem>,
    /// The state of the volume's backups.
    pub backup: BackupStatus,
    /// True once the node has erased the data, as spec.erase requests.
    pub erased: bool,
    /// True if spec.sealed is set, but a pod still has the volume mounted.
    pub still_mounted: bool,
    /// The volume's owner according to the record on the node's disk. It takes precedence over a spec with a lower
    /// generation.
    pub ownership: Option<Ownership>,
}

impl Status {
    pub fn has_problem(&self, reason: Reason) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.reason == reason)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Problem {
    /// The type of problem. NoRoom means that the node lacks the free space or the disk. Lost means that it no longer
    /// has the data. Failed is any other error, after which the node retries.
    pub reason: Reason,
    /// A description of the problem and its remedy.
    #[schemars(length(max = 1000))]
    pub message: String,
}

impl Problem {
    /// The message marks this kind of problem, because earlier releases cannot read an object with a new [`Reason`].
    const DAMAGED: &str = "its record cannot be read";

    /// Reports data that is on the disk, but whose record in `file` is missing or unreadable.
    pub fn damaged(file: &Path) -> Problem {
        let remedy = format!("repair {}, and restart the service local-storage", file.display());
        Problem { reason: Reason::Failed, message: format!("{}, but its data is on the disk; {remedy}", Self::DAMAGED) }
    }

    pub fn is_damaged(&self) -> bool {
        self.message.starts_with(Self::DAMAGED)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Reason {
    /// The node lacks the free space or the disk. Another node may be able to hold the volume.
    NoRoom,
    /// The data existed, but the node no longer has it.
    Lost,
    /// Any other error. The node retries.
    Failed,
}

/// The state of the backups of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupStatus {
    /// The ID of the newest backup that is complete and verified.
    #[serde(deserialize_with = "backup_id_if_valid")]
    #[schemars(with = "Option<String>", length(max = 1000))]
    pub last: Option<BackupId>,
    /// The number of bytes that were uploaded for the newest backup.
    #[serde(deserialize_with = "saturating_u64")]
    pub sent_bytes: u64,
    /// The last value of spec.backupRequest that a backup has fulfilled.
    #[schemars(length(max = 253))]
    pub request: Option<String>,
    /// The error of the latest backup attempt, if it failed. The node retries the backup.
    #[schemars(length(max = 1000))]
    pub failure: Option<String>,
}

impl BackupStatus {
    /// Returns the newest backup of the volume's data. Until a moved or restored volume has a backup of its own, that
    /// is the backup in its `source`.
    pub fn last_or_source<'a>(&'a self, source: Option<&'a Source>) -> Option<&'a BackupId> {
        match source {
            Some(Source::Backup(backup)) if self.last.is_none() => Some(backup),
            _ => self.last.as_ref(),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    /// The disks that can hold volumes. The first is the machine's data partition, which is named DATA.
    #[schemars(length(max = 256))]
    pub disks: Vec<Disk>,
    /// Up to 50 of the volumes and snapshots on the disks that have no API object. The control plane creates their
    /// objects, and the node then lists the next ones.
    #[schemars(length(max = 50))]
    pub orphans: Vec<Orphan>,
    /// True if the node reports orphans and honors spec.recovered. Earlier releases do neither.
    pub supports_recovery: bool,
    /// A revision of the store (Corten's etcd-compatible datastore) at which every volume on the disks had an API
    /// object. The node updates it after the store is restored, and new PersistentVolumeClaims wait for that update.
    #[serde(deserialize_with = "saturating_u64")]
    pub compared_revision: u64,
}

impl NodeStatus {
    /// The length to which the schema limits `orphans`.
    pub const MAX_ORPHANS: usize = 50;

    /// Returns true if the store, which is now at `revision`, has been restored since the node compared its disks with
    /// it. The node may then have volumes that the store does not know.
    pub fn predates_restore(&self, revision: u64) -> bool {
        self.supports_recovery && is_restore_between(self.compared_revision, revision)
    }

    /// Returns true if the node should renew `compared_revision`. It does so early enough that ordinary writes to the
    /// store never add up to what looks like a restore.
    pub fn needs_comparison(&self, revision: u64) -> bool {
        revision.saturating_sub(self.compared_revision) > RESTORE_GAP / 2
    }

    pub fn disk(&self, name: &str) -> Option<&Disk> {
        self.disks.iter().find(|disk| disk.name == name)
    }
}

/// A restore of the store raises its revision by at least a billion. Half as much is taken for a restore.
const RESTORE_GAP: u64 = 500_000_000;

/// Returns true if two revisions of the store are so far apart that it must have been restored in between.
pub const fn is_restore_between(earlier: u64, later: u64) -> bool {
    later.saturating_sub(earlier) > RESTORE_GAP
}

/// The capacity of one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Disk {
    /// The name of the disk: DATA (the machine's data partition), or the name of an entry in machine.volumes.
    #[schemars(length(max = 64))]
    pub name: String,
    /// The size of the disk's filesystem, in bytes.
    #[serde(deserialize_with = "saturating_u64")]
    pub total_bytes: u64,
    /// The number of bytes that new volumes and snapshots can reserve.
    #[serde(deserialize_with = "saturating_u64")]
    pub available_bytes: u64,
    /// Why the disk cannot be used, for example because it is not mounted.
    #[schemars(length(max = 1000))]
    pub failure: Option<String>,
}

/// Treats a text that is not a valid [`BackupId`] as if there were no backup.
fn backup_id_if_valid<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<BackupId>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    Ok(text.and_then(|text| text.parse().ok()))
}

/// Accepts any number, because JSON Schema also counts `1.0` and `1e30` as integers.
pub(crate) fn saturating_u64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let number = Number::deserialize(deserializer)?;
    Ok(number.as_u64().unwrap_or_else(|| number.as_f64().unwrap_or_default() as u64))
}

/// The signed counterpart of [`saturating_u64`].
fn saturating_i64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    let number = Number::deserialize(deserializer)?;
    Ok(number.as_i64().unwrap_or_else(|| number.as_f64().unwrap_or_default() as i64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_renews_its_comparison_before_it_looks_outdated() {
        for (case, supports_recovery, revision, needs_comparison, predates_restore) in [
            ("an older cache", true, 0, false, false),
            ("ordinary writes", true, 1_000_000, false, false),
            ("very many writes", true, 300_000_000, true, false),
            ("a restore", true, 1_000_000_100, true, true),
            ("an earlier release never compares", false, 1_000_000_100, true, false),
        ] {
            let status = NodeStatus { supports_recovery, compared_revision: 100, ..NodeStatus::default() };
            let found = (status.needs_comparison(revision), status.predates_restore(revision));
            assert_eq!(found, (needs_comparison, predates_restore), "{case}");
        }
    }
}
