//! The spec of a LocalVolume or LocalSnapshot, by which the control plane tells a node what to store.
//!
//! The doc comments of the fields are the descriptions that `kubectl explain` shows.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{BackupId, ClaimTemplate, Layout};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("required" = ["nodeName"]))]
pub struct Spec {
    /// The name of the Node that holds the data.
    pub node_name: String,
    /// The PersistentVolumeClaim that a volume serves, or the VolumeSnapshot that a snapshot serves.
    pub claim_ref: ClaimRef,
    /// What is needed to create the claim again. It follows the claim while that is bound, and backups include it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim_template: Option<ClaimTemplate>,
    /// The UID of the namespace kube-system, by which backups name the cluster that they are from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_uid: Option<String>,
    #[serde(flatten)]
    pub layout: Layout,
    /// The minimum size in bytes. Raising it expands a volume.
    pub bytes: u64,
    /// The origin of the initial content. A volume without a source starts empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    /// The PersistentVolume that refers to this volume, or that last referred to it. Once this is set, only the reclaim
    /// policy of that PersistentVolume or an administrator deletes the volume.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistent_volume_name: Option<String>,
    /// The LocalVolume whose PersistentVolume this volume is about to take over. If there is no source, the volume is
    /// being moved, and the control plane sets the source to a final backup of the other volume. The field is cleared
    /// when the replacement is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
    /// If true, no further pod may start to use the volume, and a requested backup waits until no pod uses it.
    pub sealed: bool,
    /// If true, the node backs the volume up on the cluster's schedule. This mirrors the claim's label
    /// storage.corten.dev/backup.
    pub scheduled_backups: bool,
    /// Setting this to any new value requests one backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub backup_request: Option<String>,
    /// The IDs of this volume's backups that a restore needs. The node does not prune them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub backups_in_use: Vec<BackupId>,
    /// If true, the node erases the data. Nothing else makes a node erase data. The control plane sets this once the
    /// object has been deleted and nothing refers to it.
    pub erase: bool,
}

/// Identifies a PersistentVolumeClaim or a VolumeSnapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClaimRef {
    /// The namespace of the object.
    pub namespace: String,
    /// The name of the object.
    pub name: String,
    /// The UID of the object.
    pub uid: String,
}

/// The origin of the initial content of a volume or snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Source {
    /// The name of a LocalVolume on the same node.
    Volume(String),
    /// The name of a LocalSnapshot on the same node.
    Snapshot(String),
    /// The ID of a backup, in the form NODE/NAMESPACE/CLAIM/VOLUME/TIME.
    Backup(#[schemars(with = "String")] BackupId),
}
