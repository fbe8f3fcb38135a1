//! The settings of `local-storage`. machined derives them from the machine configuration and writes them to a JSON
//! file, which `local-storage` reads when it starts.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// The names of the entries of `machine.volumes`. Each is a disk that can hold volumes, in addition to DATA.
    pub user_volumes: Vec<String>,
    /// The share of DATA (the disk that holds /var) that is never offered to volumes, because the kubelet would evict
    /// pods to keep it free.
    pub keep_free_percent: u8,
    /// The same limit in bytes. The larger of the two limits applies.
    pub keep_free_bytes: u64,
    /// Whether to install the VolumeSnapshot CRDs and bind VolumeSnapshots to their contents, for every CSI driver.
    pub snapshot_controller: bool,
    pub backups: Option<Backups>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            user_volumes: Vec::new(),
            keep_free_percent: 15,
            keep_free_bytes: 0,
            snapshot_controller: true,
            backups: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backups {
    /// The times of scheduled backups, in the syntax of a CronJob's schedule.
    pub schedule: String,
    /// The number of backups to keep of each volume; at least one.
    pub retention: u32,
    pub encryption_key: [u8; 32],
    pub s3: Bucket,
}

/// A bucket of a server that speaks Amazon's S3 API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bucket {
    pub uses_tls: bool,
    /// The endpoint's `host` or `host:port`, as written.
    pub authority: String,
    pub region: String,
    pub name: String,
    /// Empty, or a path that ends in a slash. It needs no escaping in URLs or XML.
    pub prefix: String,
    pub access_key: String,
    pub secret_key: String,
    /// PEM-encoded certificates that are trusted instead of the public CAs.
    pub ca: Option<String>,
    /// If true, requests name the bucket in the URL's path instead of its host.
    pub path_style: bool,
}
