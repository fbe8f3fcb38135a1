//! The spec of a LocalVolume or LocalSnapshot, by which the control plane tells a node what to store.
//!
//! The doc comments of the fields are the descriptions that `kubectl explain` shows.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{BackupId, ClaimTemplate, Layout};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
#[schemars(extend("required" = ["nodeName"]))]
pub struct Spec {
    /// The name of the Node that holds the data.
    pub node_name: String,
    /// The PersistentVolumeClaim (PVC) that a volume belongs to, or the VolumeSnapshot that a snapshot belongs to.
    pub claim_ref: ClaimRef,
    /// The information needed to recreate the PVC. It is kept up to date while the PVC is bound, and backups include
    /// it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim_template: Option<ClaimTemplate>,
    /// The UID of the namespace kube-system, which identifies the cluster that a backup comes from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_uid: Option<String>,
    #[serde(flatten)]
    pub layout: Layout,
    /// The minimum size in bytes. Increasing it expands a volume.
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
    /// The spec.generation of the volume in spec.replaces when the replacement was requested. The replacement is
    /// aborted if that volume has reached a later generation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaces_generation: Option<u64>,
    /// The LocalVolume that has replaced this volume. No pod can use this volume until it is bound again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_by: Option<String>,
    /// A counter that increases when the volume is assigned to a PVC, is replaced, becomes retained, or is kept after
    /// an aborted replacement. The node ignores a spec with a lower generation than one that it has already seen, such
    /// as an old spec that a restore of the store (Corten's etcd-compatible datastore) has brought back.
    pub generation: u64,
    /// If true, this object was created for data that was already on the node's disk, and no PVC has been bound to it
    /// since. The node never creates the data of such an object, and no reclaim policy deletes it.
    pub recovered: bool,
    /// If true, an administrator has asked to bind this recovered volume to the PVC in spec.claimRef.
    pub bind_requested: bool,
    /// If true, no PVC uses the volume. Set this on a recovered volume to keep it without binding it.
    pub released: bool,
    /// If true, the reclaim policy of the PersistentVolume is Retain. The node records this, so that a restore of the
    /// store does not bring the policy Delete back.
    pub retained: bool,
    /// If true, no new pod can start to use the volume, and a requested backup waits until no pod uses it.
    pub sealed: bool,
    /// If true, the node backs up the volume on the cluster's backup schedule. This field mirrors the PVC's label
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
    /// If true, the node erases the data. A volume first stays in the node's trash for the time that
    /// cluster.storage.deletedVolumeRetention sets, space permitting. Nothing else causes a node to erase data. The
    /// control plane sets this field once the object has been deleted and nothing refers to it.
    pub erase: bool,
}

/// Identifies a PersistentVolumeClaim or a VolumeSnapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClaimRef {
    /// The namespace of the object.
    #[schemars(length(max = 253))]
    pub namespace: String,
    /// The name of the object.
    #[schemars(length(max = 253))]
    pub name: String,
    /// The UID of the object.
    #[schemars(length(max = 253))]
    pub uid: String,
}

impl fmt::Display for ClaimRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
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
