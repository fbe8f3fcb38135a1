//! The names of the objects that show which backups a bucket has, where each is from and whether it is pinned.
//!
//! The cluster and the pin are recorded in the names of small objects beside each manifest, so one listing shows both
//! for all backups. The names are not valid backup IDs, so earlier releases ignore these objects. The objects are below
//! `manifests/NODE/`, where a bucket policy already lets the node write.
//!
//! The *manifest* is the object that lists the data of one backup. An *origin* object names the backup's cluster and
//! holds the template of its claim. A *pin* object keeps the backup from being pruned.

use std::collections::HashMap;

use crate::backup_id::{BackupId, UNKNOWN_CLUSTER};

/// The beginning of the names of all these objects.
pub const PREFIX: &str = "manifests/";
const ORIGIN_INFIX: &str = ".from.";
const PIN_SUFFIX: &str = ".pin";

/// Returns the name of a backup's manifest, relative to the prefix of the bucket.
pub fn manifest_name(id: &BackupId) -> String {
    format!("{PREFIX}{id}")
}

/// A backup in the bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backup {
    pub id: BackupId,
    /// The ID of the cluster that has made the backup, or [`UNKNOWN_CLUSTER`].
    pub cluster: String,
    pub is_pinned: bool,
}

/// An object below `manifests/`.
#[derive(Debug, PartialEq, Eq)]
pub struct Object {
    pub id: BackupId,
    pub kind: Kind,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Kind {
    Manifest,
    Origin { cluster: String },
    Pin,
}

impl Object {
    /// Returns the name, relative to the prefix of the bucket.
    pub fn name(&self) -> String {
        let manifest = manifest_name(&self.id);
        match &self.kind {
            Kind::Manifest => manifest,
            Kind::Origin { cluster } => format!("{manifest}{ORIGIN_INFIX}{cluster}"),
            Kind::Pin => format!("{manifest}{PIN_SUFFIX}"),
        }
    }

    /// Returns `None` for a name that is not that of such an object.
    pub fn parse(name: &str) -> Option<Object> {
        let (volume_path, file) = name.strip_prefix(PREFIX)?.rsplit_once('/')?;
        let (time, suffix) = file.split_at(file.find('.').unwrap_or(file.len()));
        let kind = match suffix {
            "" => Kind::Manifest,
            PIN_SUFFIX => Kind::Pin,
            _ => Kind::Origin { cluster: suffix.strip_prefix(ORIGIN_INFIX)?.to_owned() },
        };
        Some(Object { id: format!("{volume_path}/{time}").parse().ok()?, kind })
    }
}

/// Combines the objects of each backup. The result is sorted from old to new. An origin or a pin without a manifest is
/// ignored.
pub fn backups(objects: &[Object]) -> Vec<Backup> {
    let mut by_id = HashMap::new();
    for Object { id, .. } in objects.iter().filter(|object| object.kind == Kind::Manifest) {
        by_id.insert(id.to_string(), Backup { id: id.clone(), cluster: UNKNOWN_CLUSTER.to_owned(), is_pinned: false });
    }
    for Object { id, kind } in objects {
        let Some(backup) = by_id.get_mut(&id.to_string()) else { continue };
        match kind {
            Kind::Manifest => {}
            Kind::Origin { cluster } => backup.cluster.clone_from(cluster),
            Kind::Pin => backup.is_pinned = true,
        }
    }
    let mut backups: Vec<Backup> = by_id.into_values().collect();
    backups.sort_by_cached_key(|backup| (backup.id.time, backup.id.to_string()));
    backups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_manifest_looks_like_a_backup_to_earlier_releases() {
        let id: BackupId = "n1/shop/data.db/volume/19700101T000001Z".parse().unwrap();
        for kind in [Kind::Manifest, Kind::Pin, Kind::Origin { cluster: "a.pin.1a2b".to_owned() }] {
            let object = Object { id: id.clone(), kind };
            let name = object.name();
            let is_id = name.strip_prefix(PREFIX).unwrap().parse::<BackupId>().is_ok();
            assert_eq!(is_id, object.kind == Kind::Manifest, "{name}");
            assert_eq!(Object::parse(&name), Some(object));
        }
        assert_eq!(Object::parse(&format!("{}.notes", manifest_name(&id))), None);
    }
}
