//! The objects of the group [`crate::GROUP`]. The control plane writes their specs, and the node that `spec.nodeName`
//! names writes their statuses. A node sees no others.

use serde::{Deserialize, Serialize};

use crate::{BackupId, Format, Layout};

/// The resource of StorageNodes, which are named after their Nodes and have a [`NodeStatus`].
pub const STORAGE_NODES: &str = "storagenodes";

/// LocalVolume or LocalSnapshot. Both have a [`Spec`] and a [`Status`], and their names are their IDs in CSI.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    #[default]
    Volume,
    Snapshot,
}

impl Kind {
    pub const ALL: [Kind; 2] = [Kind::Volume, Kind::Snapshot];

    pub const fn name(self) -> &'static str {
        match self {
            Kind::Volume => "LocalVolume",
            Kind::Snapshot => "LocalSnapshot",
        }
    }

    pub const fn plural(self) -> &'static str {
        match self {
            Kind::Volume => "localvolumes",
            Kind::Snapshot => "localsnapshots",
        }
    }
}

/// The PersistentVolumeClaim for which a volume was made, or the VolumeSnapshot of a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClaimRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// The first content of a volume or snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// A volume on the same node.
    Volume(String),
    /// A snapshot on the same node.
    Snapshot(String),
    Backup(BackupId),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    pub node_name: String,
    pub claim_ref: ClaimRef,
    /// A copy of a file system has the format of its source, whatever this says.
    #[serde(flatten)]
    pub layout: Layout,
    /// The size that a volume should have at least.
    pub bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    /// Set once a PersistentVolume has had this volume. From then on, only its reclaim policy or an administrator
    /// deletes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent_volume_name: Option<String>,
    /// The LocalVolume whose place behind its PersistentVolume this one is to take. Without a `source`, that is a move:
    /// the control plane fills in a last backup of the other. Cleared when it is done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
    /// No pod may start to use it. A requested backup waits until none does.
    pub sealed: bool,
    pub scheduled_backups: bool,
    /// Any new value asks for one backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_request: Option<String>,
    /// The only order on which a node deletes data. The control plane gives it once nothing refers to the object.
    pub erase: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    /// The `metadata.generation` that the rest answers.
    pub observed_generation: i64,
    /// In RFC 3339. Set once it exists and never cleared, so that a node that has lost it does not make an empty one.
    pub created: Option<String>,
    pub format: Option<Format>,
    pub bytes: u64,
    /// The reason that the spec is not fulfilled.
    pub problem: Option<Problem>,
    pub backup: BackupStatus,
    /// The answer to [`Spec::erase`].
    pub erased: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub reason: Reason,
    /// Names the remedy.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// Another node may do: this one lacks the room or the disk.
    NoRoom,
    /// It has existed, and the node no longer has it.
    Lost,
    /// The node tries again.
    Failed,
}

/// The backups of one volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupStatus {
    /// The newest that is complete and verified.
    pub last: Option<BackupId>,
    /// The bytes that were uploaded for it.
    pub sent_bytes: u64,
    /// The last [`Spec::backup_request`] that a backup has fulfilled.
    pub request: Option<String>,
    /// The reason that the latest attempt has failed. The node tries again.
    pub failure: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    pub disks: Vec<Disk>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Disk {
    /// As in [`Layout::disk`].
    pub name: String,
    pub total_bytes: u64,
    /// The room for new reserved volumes and snapshots.
    pub available_bytes: u64,
    /// The reason that the disk cannot be used, such as that it is not mounted.
    pub failure: Option<String>,
}
