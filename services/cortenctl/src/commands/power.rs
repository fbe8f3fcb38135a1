//! reboot, shutdown and reset.

use anyhow::bail;
use machine_api::v1::{RebootRequest, ResetRequest, ShutdownRequest};

use crate::Global;
use crate::connect::Client;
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
        client.reset(ResetRequest { destroy_cluster: args.destroy_cluster }).await?;
        println!("{node}: rebooting with an empty disk");
        Ok(())
    };
    Machines::find(global).await?.each(work).await.1
}
