//! What machined tells `local-storage` about the machine configuration, in JSON.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// The names in `machine.volumes`.
    pub user_volumes: Vec<String>,
    /// The part of DATA that is never offered, since the kubelet would evict pods to keep it free. The larger counts.
    pub keep_free_percent: u8,
    pub keep_free_bytes: u64,
    /// Whether to define VolumeSnapshots and bind them to their contents, for every driver.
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
    /// As for a CronJob.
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
    /// PEM-encoded certificates that are trusted instead of the public ones.
    pub ca: Option<String>,
    /// Names the bucket in the URL's path instead of its host.
    pub path_style: bool,
}
