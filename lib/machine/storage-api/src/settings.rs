//! The settings of `local-storage`. machined derives them from the machine configuration and writes them to a JSON
//! file, which `local-storage` reads when it starts.

use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Settings {
    /// The value of `cluster.name`. Backups use it to name the cluster that they are from.
    pub cluster_name: String,
    /// The names of the entries of `machine.volumes`. Each is a disk that can hold volumes, in addition to DATA.
    pub user_volumes: Vec<String>,
    /// The share of DATA (the disk that holds /var) that is never offered to volumes, because the kubelet would evict
    /// pods to keep it free.
    pub keep_free_percent: u8,
    /// The number of bytes of DATA that are never offered to volumes. The larger of this amount and `keep_free_percent`
    /// applies.
    pub keep_free_bytes: u64,
    /// Whether to install the VolumeSnapshot CRDs and bind VolumeSnapshots to their contents, for every CSI driver.
    pub snapshot_controller: bool,
    /// How long a deleted volume can be brought back. Zero erases it at once.
    pub deleted_volume_retention: Duration,
    pub backups: Option<Backups>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            cluster_name: String::new(),
            user_volumes: Vec::new(),
            keep_free_percent: 15,
            keep_free_bytes: 0,
            snapshot_controller: true,
            deleted_volume_retention: Duration::from_secs(24 * 3600),
            backups: None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Backups {
    /// The times of scheduled backups, in the syntax of a CronJob's schedule.
    pub schedule: String,
    pub retention: Retention,
    /// If true, nothing in the bucket is written or deleted.
    pub read_only: bool,
    pub encryption_key: [u8; 32],
    /// Keys that only decrypt.
    pub previous_encryption_keys: Vec<[u8; 32]>,
    pub s3: Bucket,
}

/// Which backups of each volume are kept. A backup stays if any of the rules keeps it, as with `restic forget`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Keeps the newest `last` backups.
    pub last: u32,
    /// Keeps the newest backup of each of the last `hourly` hours. Only hours that have a backup count.
    pub hourly: u32,
    /// The same for days, in UTC.
    pub daily: u32,
    /// The same for weeks, which begin on Monday.
    pub weekly: u32,
}

impl Retention {
    /// Keeps only the newest `count` backups.
    pub fn last(count: u32) -> Self {
        Retention { last: count, ..Retention::default() }
    }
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
