//! The controller's view of the kinds of `snapshot.storage.k8s.io`, which the Kubernetes CSI project defines.
//!
//! The last argument of each `Resource::new` is true if the kind is namespaced.

use std::collections::BTreeMap;

use api_types::{IntOrString, ObjectMeta, Resource, impl_object};
use serde::{Deserialize, Serialize};
use storage_api::ClaimRef;

use super::{Cached, keep_only};
use crate::controller::indexes;

pub const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
/// The annotation of a VolumeSnapshotContent that tells the driver that the bound VolumeSnapshot is being deleted.
pub const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VolumeSnapshot {
    pub metadata: ObjectMeta,
    pub spec: SnapshotSpec,
    pub status: SnapshotStatus,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotSpec {
    pub source: SnapshotSource,
    pub volume_snapshot_class_name: Option<String>,
}

/// Names either a claim to take a snapshot of, or a VolumeSnapshotContent that exists already.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotSource {
    pub persistent_volume_claim_name: String,
    pub volume_snapshot_content_name: Option<String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SnapshotStatus {
    pub bound_volume_snapshot_content_name: Option<String>,
    creation_time: Option<String>,
    pub ready_to_use: bool,
    restore_size: Option<IntOrString>,
    pub error: Option<SnapshotError>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct SnapshotError {
    pub message: Option<String>,
    time: Option<String>,
}

impl_object!(VolumeSnapshot, Resource::new(SNAPSHOT_GROUP, "v1", "volumesnapshots", "VolumeSnapshot", true));

impl Cached for VolumeSnapshot {
    fn trim(&mut self) {
        self.metadata.annotations.clear();
    }

    fn index_keys(&self) -> Vec<String> {
        indexes::keys_of_snapshot(self)
    }
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct VolumeSnapshotContent {
    pub metadata: ObjectMeta,
    pub spec: ContentSpec,
    pub status: ContentStatus,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentSpec {
    pub driver: String,
    deletion_policy: String,
    pub source: ContentSource,
    pub volume_snapshot_class_name: String,
    pub volume_snapshot_ref: ClaimRef,
}

/// Holds the CSI ID of either a volume to take a snapshot of, or a snapshot that exists already.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentSource {
    pub volume_handle: String,
    pub snapshot_handle: Option<String>,
}

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContentStatus {
    pub snapshot_handle: Option<String>,
    /// In nanoseconds since 1970.
    pub creation_time: Option<i64>,
    pub ready_to_use: bool,
    /// In bytes.
    pub restore_size: Option<u64>,
    pub error: Option<SnapshotError>,
}

impl_object!(
    VolumeSnapshotContent,
    Resource::new(SNAPSHOT_GROUP, "v1", "volumesnapshotcontents", "VolumeSnapshotContent", false)
);

impl VolumeSnapshotContent {
    pub fn is_bound_to(&self, snapshot: &VolumeSnapshot) -> bool {
        self.spec.volume_snapshot_ref.uid == snapshot.metadata.uid
    }

    pub fn has_delete_policy(&self) -> bool {
        self.spec.deletion_policy == "Delete"
    }
}

impl Cached for VolumeSnapshotContent {
    fn trim(&mut self) {
        keep_only(&mut self.metadata.annotations, &[BEING_DELETED]);
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct VolumeSnapshotClass {
    pub metadata: ObjectMeta,
    pub driver: String,
    pub deletion_policy: String,
    pub parameters: BTreeMap<String, String>,
}

impl_object!(
    VolumeSnapshotClass,
    Resource::new(SNAPSHOT_GROUP, "v1", "volumesnapshotclasses", "VolumeSnapshotClass", false)
);

impl VolumeSnapshotClass {
    /// The annotation that marks a class as the default of its driver.
    pub const IS_DEFAULT: &str = "snapshot.storage.kubernetes.io/is-default-class";
}

impl Cached for VolumeSnapshotClass {}
