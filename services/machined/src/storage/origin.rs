//! Relates the backups in the bucket to this cluster. Other clusters may write to the same bucket, under the same names
//! of nodes, namespaces and claims.

use std::collections::HashSet;
use std::time::Duration;

use apimachinery::tree::str_at;
use client::resource::{NAMESPACES, PERSISTENTVOLUMES};
use client::{Client, ListParams};
use machine_api::v1::{VolumeBackup, VolumeClaim};
use storage_api::{UNKNOWN_CLUSTER, cluster_id};
use volume_backup::Backup;

use super::Error;
use super::objects::{handle, list_volumes};

/// The timeout for the requests to the API server. It is short, because the backups can be listed without an answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// What this cluster knows about itself.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) id: String,
    /// The names of all LocalVolumes.
    volumes: HashSet<String>,
    /// The names of the LocalVolumes that are bound to a claim.
    bound_volumes: HashSet<String>,
}

impl Cluster {
    /// `name` is the value of `cluster.name`.
    pub(crate) async fn observe(api: &Client, name: &str) -> Result<Self, Error> {
        let requests = async {
            let namespace = api.get(NAMESPACES, None, "kube-system").await?;
            let mut persistent_volumes = api.list(PERSISTENTVOLUMES, None, &ListParams::default()).await?.items;
            persistent_volumes.retain(|volume| volume["status"]["phase"] == "Bound");
            Ok(Cluster {
                id: cluster_id(name, str_at(&namespace, &["metadata", "uid"])),
                volumes: list_volumes(api).await?.into_iter().map(|volume| volume.metadata.name).collect(),
                bound_volumes: persistent_volumes.iter().filter_map(handle).map(str::to_owned).collect(),
            })
        };
        tokio::time::timeout(TIMEOUT, requests).await.map_err(|_| Error::Timeout("the API server"))?
    }

    pub(crate) fn describe(&self, Backup { id, cluster, is_pinned }: Backup) -> VolumeBackup {
        // A backup from an earlier release does not name its cluster. A volume's name contains a UID, so such a backup
        // belongs to this cluster if this cluster has the backup's volume.
        let is_own_legacy_backup = cluster == UNKNOWN_CLUSTER && self.volumes.contains(&id.volume);
        VolumeBackup {
            id: id.to_string(),
            time: id.time.to_string(),
            cluster: if is_own_legacy_backup { self.id.clone() } else { cluster },
            pinned: is_pinned,
            of_bound_volume: self.bound_volumes.contains(&id.volume),
            claim: Some(VolumeClaim { namespace: id.namespace, name: id.claim }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_without_an_origin_is_ours_only_if_its_volume_is() {
        let cluster = Cluster { id: "own".to_owned(), volumes: ["known".to_owned()].into(), ..Cluster::default() };
        for (volume, named, expected) in [
            ("known", UNKNOWN_CLUSTER, "own"),
            ("other", UNKNOWN_CLUSTER, UNKNOWN_CLUSTER),
            ("known", "drill", "drill"),
        ] {
            let id = format!("n1/shop/data/{volume}/20260102T030405Z").parse().unwrap();
            let backup = Backup { id, cluster: named.to_owned(), is_pinned: false };
            assert_eq!(cluster.describe(backup).cluster, expected, "{volume} {named}");
        }
    }
}
