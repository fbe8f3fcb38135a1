//! The commands that take machines out of service: `reboot`, `shutdown`, `reset`, which erases a machine, and
//! `remove-worker`, which removes an unreachable worker from the cluster.

use std::time::Duration;

use anyhow::{Context as _, bail};
use machine_api::v1::{
    LeaveRequest, LogsRequest, MachinesRequest, RebootRequest, ResetRequest, ShutdownRequest, StoreRequest,
};

use crate::Global;
use crate::connect::{self, Client};
use crate::machines::Machines;

/// Time for a machine to stop its pods and services. By default, the kubelet alone may take four and a half minutes.
const STOP_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
pub(crate) struct Reboot {}

#[derive(Debug, clap::Args)]
pub(crate) struct Shutdown {}

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Reset {
    /// Confirm that the cluster's store is erased too. Required to reset the last control plane node
    #[arg(long)]
    destroy_cluster: bool,
    /// Reset a control plane node even if it cannot leave the store first. The store may then lose its quorum
    #[arg(long)]
    force: bool,
}

pub(crate) async fn reboot(global: &Global) -> anyhow::Result<()> {
    let work = async |node: &str, mut client: Client| {
        client.reboot(RebootRequest {}).await?;
        println!("{node}: rebooting");
        Ok(())
    };
    Machines::find(global).await?.require_explicit()?.run_sequentially(work).await.outcome()
}

pub(crate) async fn shutdown(global: &Global) -> anyhow::Result<()> {
    let work = async |node: &str, mut client: Client| {
        client.shutdown(ShutdownRequest {}).await?;
        println!("{node}: shutting down");
        Ok(())
    };
    Machines::find(global)
        .await?
        .require_explicit()?
        .confirm(global, "power off")
        .await?
        .run_sequentially(work)
        .await
        .outcome()
}

pub(crate) async fn reset(args: &Reset, global: &Global) -> anyhow::Result<()> {
    if global.nodes.is_empty() {
        bail!("reset erases a machine: specify it with -n");
    }
    let work = async |node: &str, mut client: Client| {
        let response = client.reset(ResetRequest { destroy_cluster: args.destroy_cluster, force: args.force }).await?;
        println!("{node}: rebooting with an empty disk");
        // A worker cannot remove itself from the cluster, so it returns a request to pass on to the control plane.
        let Some(request) = response.into_inner().leave else { return Ok(()) };
        // Wait for the machine to stop, because a kubelet that is still running would register its Node again.
        if tokio::time::timeout(STOP_TIMEOUT, wait_until_stopped(client)).await.is_err() {
            eprintln!("cortenctl: {node} is still shutting down, so its Node may come back");
        }
        delete_node(request, global)
            .await
            .context("the machine was reset, but its Node and certificates remain: see remove-worker")
    };
    let action = if args.destroy_cluster {
        "erase the cluster's store, and all other data and the configuration of"
    } else {
        "erase the data and the configuration of"
    };
    let machines = super::volumes::warn_of_erasure(Machines::find(global).await?).await;
    machines.confirm(global, action).await?.run_sequentially(work).await.outcome()
}

pub(crate) async fn remove_worker(name: String, global: &Global) -> anyhow::Result<()> {
    let mut client = connect::control_plane(global).await?;
    if client.store_members(StoreRequest {}).await?.get_ref().members.iter().any(|member| member.name == name) {
        bail!("{name} is not a worker: see cortenctl store remove-member");
    }
    // An unknown name is not an error, because a worker whose Node was deleted still has certificates to revoke.
    let is_known =
        client.machines(MachinesRequest {}).await?.get_ref().machines.iter().any(|machine| machine.name == name);
    let detail = if is_known { " and delete its Node" } else { ", although no machine is known by that name" };
    super::volumes::warn_of_removal(&mut client, &name).await;
    crate::confirm::ask_in_cluster(global, &format!("revoke the certificates of {name}{detail}"))?;
    client.leave(LeaveRequest { hostname: name.clone(), ..LeaveRequest::default() }).await?;
    println!("{name}: removed");
    Ok(())
}

/// Waits until the machine has stopped, by following the log of machined. That service is the last to stop, and the
/// stream ends when it exits.
async fn wait_until_stopped(mut client: Client) {
    let request = LogsRequest { service: "machined".to_owned(), follow: true, tail_lines: 1 };
    if let Ok(mut log) = client.logs(request).await {
        while let Ok(Some(_)) = log.get_mut().message().await {}
    }
}

/// Asks the control plane to delete the Node of a reset worker, which has no permission to do so itself.
async fn delete_node(request: LeaveRequest, global: &Global) -> anyhow::Result<()> {
    let cluster = global.without_nodes();
    connect::control_plane(&cluster).await?.leave(request).await?;
    Ok(())
}
