//! The machines that the autoscaler has put to sleep. They have no Nodes, so commands do not find them.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use machine_api::v1::FleetRequest;
use tonic::Code;

use crate::connect::{self, Client};
use crate::output::abridged;
use crate::{Global, progress};

/// Short, since the command may be the repair of the control plane.
const WARNING_TIMEOUT: Duration = Duration::from_secs(3);

/// Fails if a machine sleeps, or if that cannot be found out.
pub(crate) async fn require_none(control_plane: &mut Client) -> anyhow::Result<()> {
    let names = list(control_plane).await.context("cannot tell whether machines sleep")?;
    ensure!(names.is_empty(), describe(&names));
    Ok(())
}

/// Warns of sleeping machines, if the control plane can be asked.
pub(crate) async fn warn(global: &Global) {
    let cluster = Global { nodes: Vec::new(), ..global.clone() };
    let listed = async { list(&mut connect::control_plane(&cluster).await?).await };
    if !global.insecure
        && let Ok(Ok(names)) = tokio::time::timeout(WARNING_TIMEOUT, listed).await
        && !names.is_empty()
    {
        progress::warn(&format!("going on, although {}", describe(&names)));
    }
}

async fn list(control_plane: &mut Client) -> anyhow::Result<Vec<String>> {
    match control_plane.fleet(FleetRequest {}).await {
        // The cluster keeps no Machines, or is of a version without them.
        Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented) => Ok(Vec::new()),
        answer => Ok(answer?.into_inner().machines.into_iter().filter(|it| it.is_sleeping).map(|it| it.name).collect()),
    }
}

fn describe(names: &[String]) -> String {
    format!(
        "sleeping machines cannot take part: {}; wake them by removing sleepAfter, minOn and maxOn from their \
         MachinePools, and wait for their Nodes, or delete the Machines of those that are gone",
        abridged(names, ", ")
    )
}
