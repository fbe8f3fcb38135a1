//! What a node keeps beside each volume and snapshot, in `DIRECTORY/KIND/ID/record.json`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::{BackupStatus, ClaimRef, DATA, Kind, Layout, Source};

pub const RECORD_FILE: &str = "record.json";

/// Returns the directory of a disk, relative to the root. In it, [`Kind::plural`] names the folder of each kind.
pub fn directory(disk: &str) -> PathBuf {
    if disk == DATA { "var/lib/local-storage".into() } else { format!("var/mnt/{disk}/local-storage").into() }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    pub id: String,
    pub kind: Kind,
    pub claim_ref: ClaimRef,
    #[serde(flatten)]
    pub layout: Layout,
    pub bytes: u64,
    pub source: Option<Source>,
    /// In RFC 3339.
    pub created: String,
    /// As in [`crate::Spec::sealed`].
    pub sealed: bool,
    pub backup: BackupStatus,
}
