//! The metadata that a node stores next to each volume and snapshot, in `DIRECTORY/KIND/ID/record.json`. With these
//! records, a node can mount and list its volumes while the API server is unreachable.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{BackupStatus, ClaimRef, ClaimTemplate, DATA, Kind, Layout, Source};

pub const RECORD_FILE: &str = "record.json";

/// Returns the directory of `local-storage` on a disk, relative to the root of the file system. It has one
/// subdirectory for volumes and one for snapshots, named by [`Kind::plural`].
pub fn directory(disk: &str) -> PathBuf {
    if disk == DATA { "var/lib/local-storage".into() } else { format!("var/mnt/{disk}/local-storage").into() }
}

/// Describes one volume or snapshot. The fields mean the same as those of [`crate::Spec`] and [`crate::Status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// The name of the LocalVolume or LocalSnapshot.
    pub id: String,
    pub kind: Kind,
    pub claim_ref: ClaimRef,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim_template: Option<ClaimTemplate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_uid: Option<String>,
    #[serde(flatten)]
    pub layout: Layout,
    pub bytes: u64,
    pub source: Option<Source>,
    /// The time of creation, in RFC 3339.
    pub created: String,
    /// If true, no further pod may start to use the volume.
    pub sealed: bool,
    pub backup: BackupStatus,
}
