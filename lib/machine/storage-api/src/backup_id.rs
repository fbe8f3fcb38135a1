//! Defines the ID of a backup, which appears in the status of a LocalVolume, in annotations of claims, and in the
//! bucket. This module also builds the ID of the cluster that a backup is from.

use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};

/// The cluster ID for a backup that does not name its cluster, such as a backup that an earlier release made.
pub const UNKNOWN_CLUSTER: &str = "unknown";

/// Returns the ID by which backups name their cluster, such as `production.1a2b3c4d`, from `cluster.name` and the UID
/// of the namespace `kube-system`.
///
/// That UID is random for each new cluster, even one with the same configuration, and it survives a restore because it
/// is part of every snapshot of the store. Unlike the certificate authorities, it is never rotated.
pub fn cluster_id(name: &str, uid: &str) -> String {
    // The ID becomes part of an object's name, which some S3 servers store as a file name of at most 255 bytes.
    let safe = |text: &str| text.replace(|letter: char| !letter.is_ascii_alphanumeric() && letter != '.', "-");
    format!("{:.63}.{:.8}", safe(name), safe(uid))
}

/// Identifies a backup as `NODE/NAMESPACE/CLAIM/VOLUME/TIME`, which is also the backup's path in the bucket. The node
/// comes first, so that an S3 policy can confine each node to its own prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BackupId {
    pub node: String,
    pub namespace: String,
    pub claim: String,
    pub volume: String,
    /// The time of the snapshot from which the backup was made, in whole seconds.
    pub time: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not of the form NODE/NAMESPACE/CLAIM/VOLUME/TIME, which `cortenctl volumes backups` lists")]
pub struct InvalidBackupId;

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupId { node, namespace, claim, volume, time } = self;
        write!(f, "{node}/{namespace}/{claim}/{volume}/{}", time.strftime("%Y%m%dT%H%M%SZ"))
    }
}

impl FromStr for BackupId {
    type Err = InvalidBackupId;

    fn from_str(text: &str) -> Result<Self, InvalidBackupId> {
        let parts: Vec<&str> = text.split('/').collect();
        let [node, namespace, claim, volume, time] = parts[..] else { return Err(InvalidBackupId) };
        let time = time.strip_suffix('Z').and_then(|time| time.parse::<DateTime>().ok()).ok_or(InvalidBackupId)?;
        let time = Offset::UTC.to_timestamp(time).map_err(|_| InvalidBackupId)?;
        let id = BackupId {
            node: node.to_owned(),
            namespace: namespace.to_owned(),
            claim: claim.to_owned(),
            volume: volume.to_owned(),
            time,
        };
        // A tenant can write an ID into an annotation, and the namespace in the ID decides who may restore the data. A
        // part such as `..` must therefore not lead into another namespace's path.
        // Comparing with the formatted ID accepts only one spelling of the time.
        let is_valid = parts.iter().all(|part| is_name(part)) && id.to_string() == text;
        if is_valid { Ok(id) } else { Err(InvalidBackupId) }
    }
}

/// Returns true for a safe path segment no longer than a Kubernetes object name (253 characters).
fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text.len() <= 253
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

impl TryFrom<String> for BackupId {
    type Error = InvalidBackupId;

    fn try_from(text: String) -> Result<Self, InvalidBackupId> {
        text.parse()
    }
}

impl From<BackupId> for String {
    fn from(id: BackupId) -> String {
        id.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_cluster_is_short_and_has_no_slash() {
        assert_eq!(cluster_id("prod-1", "1a2b3c4d-0000-4000"), "prod-1.1a2b3c4d");
        assert_eq!(cluster_id("a/b", "../x"), "a-b...-x");
        assert_eq!(cluster_id(&"a".repeat(253), "1a2b3c4d").len(), 72);
    }

    #[test]
    fn only_plain_names_and_one_form_of_time_are_read() {
        for (text, is_valid) in [
            ("n1/shop/data.db-0/pvc-1/20260102T030405Z", true),
            ("n1/shop/data/pvc-1/2026-01-02T03:04:05Z", false),
            ("n1/shop/../pvc-1/20260102T030405Z", false),
            ("n1/shop//pvc-1/20260102T030405Z", false),
            ("n1/shop/a?b/pvc-1/20260102T030405Z", false),
            ("shop/data/pvc-1/20260102T030405Z", false),
        ] {
            assert_eq!(text.parse::<BackupId>().ok().map(String::from).as_deref(), is_valid.then_some(text));
        }
    }
}
