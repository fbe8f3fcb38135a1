//! Saves a snapshot of the store (Corten's etcd) in every destination now, for `cortenctl store backup`. Any member
//! that is up to date may write to the bucket. The scheduled job applies the retention count in its next pass.

use std::time::Duration;

use machine_api::v1::{StoreBackUpResponse, StoreBackup};
use machine_config::Snapshots;
use tonic::Status;

use super::{Destination, Error, STORE_TIMEOUT, current_member, founded, plan, save, this_second, with_timeout};
use crate::config::Running;
use crate::machine::Machine;

/// Returns the saved snapshots, and a failure for each destination that has not received one.
///
/// # Errors
/// `FailedPrecondition` if snapshots are disabled.
pub(crate) async fn back_up(machine: &Machine, running: &Running) -> Result<StoreBackUpResponse, Status> {
    let Some(settings) = &running.config.cluster.snapshots else {
        return Err(Status::failed_precondition(
            "snapshots are disabled by cluster.snapshots.disabled: use `cortenctl store snapshot` to download one",
        ));
    };
    let mut response = StoreBackUpResponse::default();
    for destination in Destination::all(settings) {
        match save_in(machine, running, settings, destination).await {
            Ok(backup) => response.saved.push(backup),
            Err(Error::Store(status)) => response
                .failures
                .push(format!("{destination}: this member of the store is not up to date: {}", status.message())),
            Err(error) => response.failures.push(format!("{destination}: {error}")),
        }
    }
    Ok(response)
}

async fn save_in(
    machine: &Machine,
    running: &Running,
    settings: &Snapshots,
    destination: Destination<'_>,
) -> Result<StoreBackup, Error> {
    let cluster = &running.config.cluster.name;
    let _turn = destination.mutex(machine).lock().await;
    let founded = tokio::time::timeout(STORE_TIMEOUT, founded(&machine.paths)).await.ok().flatten();
    let names = destination.list(&machine.paths, cluster).await.map_err(Error::Destination)?;
    let times = config_backup::snapshot_times(cluster, &names);
    // A second snapshot in the same second would replace the first, so this waits for the clock to move on.
    let mut time = this_second();
    while times.contains(&time) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        time = this_second();
    }
    // Without an API server, the snapshots of an earlier cluster cannot be recognized, so none is deleted for space.
    let period = plan::period(&settings.schedule, time);
    let deletable = founded.map(|founded| plan::since(times, founded, &period)).unwrap_or_default();
    let (channel, _) = with_timeout(current_member(machine, running)).await?;
    let name = save(machine, running, destination, channel, time, &deletable).await?;
    Ok(StoreBackup { name, time: apimachinery::time::rfc3339(time), place: destination.to_string() })
}
