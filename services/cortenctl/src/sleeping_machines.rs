//! Finds the machines that the autoscaler has powered off ("sleeping"). They have no Nodes, so a cluster-wide command
//! such as an upgrade would silently miss them. Such commands fail or warn instead.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use machine_api::v1::{FleetMachine, FleetRequest};
use tonic::Code;

use crate::connect::{self, Client};
use crate::output::abridged;
use crate::{Global, progress};

/// How long [`warn`] waits. It is short, since the command may be meant to repair a control plane that is down.
const WARNING_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if a machine sleeps, or if that cannot be found out.
pub(crate) async fn require_none(control_plane: &mut Client) -> anyhow::Result<()> {
    let names = list(control_plane).await.context("cannot tell whether the autoscaler has powered off machines")?;
    ensure!(names.is_empty(), describe(&names));
    Ok(())
}

/// Warns of sleeping machines, if the control plane can be asked.
pub(crate) async fn warn(global: &Global) {
    if global.insecure {
        return;
    }
    let listed = async { list(&mut connect::control_plane(&global.without_nodes()).await?).await };
    if let Ok(Ok(names)) = tokio::time::timeout(WARNING_TIMEOUT, listed).await
        && !names.is_empty()
    {
        progress::warn(&format!("continuing, although {}", describe(&names)));
    }
}

async fn list(control_plane: &mut Client) -> anyhow::Result<Vec<String>> {
    let machines = fleet(control_plane).await?;
    Ok(machines.into_iter().filter(|machine| machine.is_sleeping).map(|machine| machine.name).collect())
}

/// Lists the cluster's Machine objects.
pub(crate) async fn fleet(control_plane: &mut Client) -> anyhow::Result<Vec<FleetMachine>> {
    match control_plane.fleet(FleetRequest {}).await {
        // Machine objects are switched off in this cluster, or its version is too old to have them.
        Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented) => Ok(Vec::new()),
        Err(status) => Err(status.into()),
        Ok(response) => Ok(response.into_inner().machines),
    }
}

fn describe(names: &[String]) -> String {
    format!(
        "powered-off machines cannot take part: {}; power them on by removing sleepAfter, minOn and maxOn from their \
         MachinePools, and wait for their Nodes, or delete the Machines of those that are gone",
        abridged(names, ", ")
    )
}
