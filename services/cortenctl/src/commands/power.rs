//! reboot, shutdown and reset.

use anyhow::{Context as _, bail};
use machine_api::v1::{LeaveRequest, RebootRequest, ResetRequest, ShutdownRequest};

use crate::Global;
use crate::connect::{self, Client};
use crate::machines::Machines;

#[derive(Debug, clap::Args)]
pub(crate) struct Reboot {}

#[derive(Debug, clap::Args)]
pub(crate) struct Shutdown {}

#[derive(Debug, clap::Args)]
pub(crate) struct Reset {
    /// Confirm erasing the cluster's store; required for a control-plane machine
    #[arg(long)]
    destroy_cluster: bool,
}

pub(crate) async fn reboot(global: &Global) -> anyhow::Result<()> {
    let work = async |node: &str, mut client: Client| {
        client.reboot(RebootRequest {}).await?;
        println!("{node}: rebooting");
        Ok(())
    };
    Machines::find(global).await?.require_explicit()?.each(work).await.1
}

pub(crate) async fn shutdown(global: &Global) -> anyhow::Result<()> {
    let work = async |node: &str, mut client: Client| {
        client.shutdown(ShutdownRequest {}).await?;
        println!("{node}: shutting down");
        Ok(())
    };
    Machines::find(global).await?.require_explicit()?.each(work).await.1
}

pub(crate) async fn reset(args: &Reset, global: &Global) -> anyhow::Result<()> {
    if global.nodes.is_empty() {
        bail!("reset erases a machine: specify it with -n");
    }
    let work = async |node: &str, mut client: Client| {
        let response = client.reset(ResetRequest { destroy_cluster: args.destroy_cluster }).await?;
        println!("{node}: rebooting with an empty disk");
        let Some(request) = response.into_inner().leave else { return Ok(()) };
        delete_node(request, global).await.context("reset, but its Node remains (remove it with kubectl delete node)")
    };
    Machines::find(global).await?.each(work).await.1
}

/// Asks the control plane to delete the Node of a reset worker, which has no permission to do so itself.
async fn delete_node(request: LeaveRequest, global: &Global) -> anyhow::Result<()> {
    let cluster = Global { nodes: Vec::new(), ..global.clone() };
    connect::control_plane(&cluster).await?.leave(request).await?;
    Ok(())
}
