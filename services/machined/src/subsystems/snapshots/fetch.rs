//! Lists and reads the scheduled snapshots of the store (Corten's etcd), for `cortenctl`. Both operations work while
//! the store and the API server are down, which is when a snapshot is needed.

use machine_api::v1::{StoreBackup, StoreBackupsResponse};
use machine_config::Cluster;
use tonic::Status;

use super::{Chunks, Destination};
use crate::machine::Paths;

/// Lists the snapshots in all destinations, oldest first. Snapshots of an earlier cluster with the same name are
/// included, since the administrator may want to restore one of them.
pub(crate) async fn list(paths: &Paths, cluster: &Cluster) -> StoreBackupsResponse {
    let mut found = StoreBackupsResponse::default();
    for destination in cluster.snapshots.as_ref().map(Destination::all).unwrap_or_default() {
        let backup = |time| StoreBackup {
            name: config_backup::snapshot_name(&cluster.name, time),
            time: apimachinery::time::rfc3339(time),
            place: destination.to_string(),
        };
        match destination.list(paths, &cluster.name).await {
            Ok(names) => {
                found.snapshots.extend(config_backup::snapshot_times(&cluster.name, &names).into_iter().map(backup))
            }
            Err(error) => found.failures.push(format!("{destination}: {}", daemon::chain(&*error))),
        }
    }
    found.snapshots.sort_by(|one, other| one.time.cmp(&other.time));
    found
}

/// Reads a snapshot that [`list`] has named. No other file can be reached.
///
/// # Errors
/// `NotFound` if the name is not that of a snapshot of this cluster, or the place is not a configured destination.
/// `Unavailable` if the destination fails.
pub(crate) async fn read(paths: &Paths, cluster: &Cluster, backup: &StoreBackup) -> Result<Chunks, Status> {
    let StoreBackup { name, place, .. } = backup;
    let is_snapshot = !config_backup::snapshot_times(&cluster.name, std::slice::from_ref(name)).is_empty();
    let mut destinations = cluster.snapshots.iter().flat_map(Destination::all);
    let destination = match destinations.find(|destination| destination.to_string() == *place) {
        Some(destination) if is_snapshot => destination,
        _ => return Err(Status::not_found(format!("{place} has no snapshot {name}"))),
    };
    let chunks = destination.get(paths, name).await;
    chunks.map_err(|error| Status::unavailable(format!("{name} in {place}: {}", daemon::chain(&*error))))
}
