//! Lists the backups in the bucket, with the cluster that each is from and whether it is pinned.
//!
//! The cluster and the pin are recorded in the names of small objects beside each manifest, so one listing shows both
//! for all backups. The names are not valid backup IDs, so earlier releases ignore these objects. The objects are below
//! `manifests/NODE/`, where a bucket policy already lets the node write.
//!
//! The *manifest* is the object that lists the data of one backup. An *origin* object names the backup's cluster and
//! holds the template of its claim. A *pin* object keeps the backup from being pruned.

use std::collections::HashMap;

use storage_api::{BackupId, ClaimTemplate, UNKNOWN_CLUSTER};

use crate::error::Error;
use crate::manifest;
use crate::repository::Repository;

const ORIGIN_INFIX: &str = ".from.";
const PIN_SUFFIX: &str = ".pin";
/// The size limit for reading an origin object. It is far above the size of the largest [`ClaimTemplate`].
const MAX_ORIGIN_BYTES: usize = 1 << 20;

/// Where a new backup is from.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The result of [`storage_api::cluster_id`], or [`UNKNOWN_CLUSTER`].
    pub cluster: String,
    pub claim: Option<ClaimTemplate>,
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
pub(crate) struct Object {
    pub(crate) id: BackupId,
    pub(crate) kind: Kind,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Manifest,
    Origin { cluster: String },
    Pin,
}

impl Object {
    pub(crate) fn name(&self) -> String {
        let manifest = manifest::name(&self.id);
        match &self.kind {
            Kind::Manifest => manifest,
            Kind::Origin { cluster } => format!("{manifest}{ORIGIN_INFIX}{cluster}"),
            Kind::Pin => format!("{manifest}{PIN_SUFFIX}"),
        }
    }

    fn parse(name: &str) -> Option<Object> {
        let (volume_path, file) = name.strip_prefix(manifest::PREFIX)?.rsplit_once('/')?;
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
pub(crate) fn backups(objects: &[Object]) -> Vec<Backup> {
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

impl Repository {
    /// Returns all backups, oldest first, including those of other clusters and with other encryption keys. A user is
    /// waiting for the result, so the request is retried only once.
    ///
    /// # Errors
    /// Fails if the request to the bucket fails.
    pub async fn list(&self) -> Result<Vec<Backup>, Error> {
        let with_one_retry = Repository { bucket: self.bucket.clone().with_retries(1), ..self.clone() };
        Ok(backups(&with_one_retry.objects_in("").await?))
    }

    /// Reads the template of the claim that was backed up. Backups of earlier releases have none.
    ///
    /// # Errors
    /// Fails if a request to the bucket fails, or if the origin is damaged or encrypted with an unknown key.
    pub async fn claim_template(&self, id: &BackupId) -> Result<Option<ClaimTemplate>, Error> {
        let objects = self.objects_in(&manifest::volume_path(id)).await?;
        let origin = objects.iter().find(|object| object.id == *id && matches!(object.kind, Kind::Origin { .. }));
        let Some(name) = origin.map(Object::name) else { return Ok(None) };
        let content = self.keys.open(&name, self.bucket.get(&name, MAX_ORIGIN_BYTES).await?)?;
        serde_json::from_slice(&content).map_err(|_| Error::Damaged(name))
    }

    /// Keeps a backup from being pruned until [`Self::unpin`] is called. The pin is in the bucket, so that it outlasts
    /// a restore of the cluster's store.
    ///
    /// # Errors
    /// Fails if the repository is read-only, if a request to the bucket fails, or if the backup does not exist.
    pub async fn pin(&self, id: &BackupId) -> Result<(), Error> {
        self.check_writable()?;
        let name = Object { id: id.clone(), kind: Kind::Pin }.name();
        // Do not upload a pin that exists already. Some servers delete an object if an upload of the same name fails
        // midway.
        if !self.backup(id).await?.is_pinned {
            self.bucket.put(&name, &self.keys.seal(&name, &[])?).await?;
        }
        // Check again that the backup exists, because it may have been pruned just before the pin arrived.
        self.backup(id).await.map(drop)
    }

    /// Lets a backup expire again.
    ///
    /// # Errors
    /// Fails like [`Self::pin`].
    pub async fn unpin(&self, id: &BackupId) -> Result<(), Error> {
        self.check_writable()?;
        self.backup(id).await?;
        Ok(self.bucket.delete(&Object { id: id.clone(), kind: Kind::Pin }.name()).await?)
    }

    pub(crate) async fn store_origin(&self, id: &BackupId, origin: &Origin) -> Result<(), Error> {
        let name = Object { id: id.clone(), kind: Kind::Origin { cluster: origin.cluster.clone() } }.name();
        let content = serde_json::to_vec(&origin.claim).map_err(|_| Error::Seal(name.clone()))?;
        self.store(&name, &self.keys.seal(&name, &content)?).await.map(drop)
    }

    async fn backup(&self, id: &BackupId) -> Result<Backup, Error> {
        let all = backups(&self.objects_in(&manifest::volume_path(id)).await?);
        all.into_iter().find(|backup| backup.id == *id).ok_or_else(|| Error::NotFound(id.to_string()))
    }

    /// Lists the objects of one volume, or of all volumes if `volume_path` is empty.
    pub(crate) async fn objects_in(&self, volume_path: &str) -> Result<Vec<Object>, Error> {
        let start = format!("{}{volume_path}", manifest::PREFIX);
        let mut objects = self.bucket.list(&start, |name, _| Object::parse(name)).await?;
        objects.retain(|object| manifest::volume_path(&object.id).starts_with(volume_path));
        Ok(objects)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::id;

    #[test]
    fn only_a_manifest_looks_like_a_backup_to_earlier_releases() {
        for kind in [Kind::Manifest, Kind::Pin, Kind::Origin { cluster: "a.pin.1a2b".to_owned() }] {
            let object = Object { id: BackupId { claim: "data.db".to_owned(), ..id(1) }, kind };
            let name = object.name();
            let is_id = name.strip_prefix(manifest::PREFIX).unwrap().parse::<BackupId>().is_ok();
            assert_eq!(is_id, object.kind == Kind::Manifest, "{name}");
            assert_eq!(Object::parse(&name), Some(object));
        }
        assert_eq!(Object::parse(&format!("{}.notes", manifest::name(&id(1)))), None);
    }
}
