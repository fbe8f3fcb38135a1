//! bgp-speaker: announces load balancer addresses and this node's pod ranges to the site's routers.
//!
//! This service chooses the routes, and decides whether the routers keep them when this process ends. The crate `bgp`
//! implements the protocols. The service must never install a route or write to the API. Start reading at [`routes`].
//!
//! The BGP sessions are spawned tasks. All work whose cost a tenant can influence, such as decoding Services, stays in
//! the main future. That future has a thread of its own, so it cannot delay the keepalives of the sessions.

mod addresses;
mod objects;
mod routes;
mod settings;
mod status;
#[cfg(test)]
mod tests;

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bgp::{Speaker, Stop};
use clap::Parser;
use client::Client;
use controller::{Action, All, Controller, Error};
use daemon::fs::wait_until_exists;
use daemon::{Outcome, Running, Shutdown, task};
use futures_util::stream;
use ipnet::IpNet;
use tokio::sync::watch;

use crate::routes::{Event, Table};

/// The minimum time between two computations of all routes.
const MIN_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Parser)]
#[command(name = "bgp-speaker", about = "Announces load balancer addresses and pod ranges by BGP")]
struct Flags {
    /// Path to the kubeconfig file with the API server's address and credentials
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Name of this machine's Node
    #[arg(long)]
    node_name: String,
    /// The BGP identifier, which must be unique in the AS
    #[arg(long)]
    router_id: Ipv4Addr,
    /// The cluster's pod subnets. No pod range outside them is announced
    #[arg(long, value_delimiter = ',')]
    cluster_cidr: Vec<IpNet>,
    /// Announce no load balancer address before the built-in kube-proxy has written its rules
    #[arg(long)]
    wait_for_proxy: bool,
}

/// Runs until `shutdown`.
///
/// # Errors
/// Invalid arguments or settings, or an unusable kubeconfig.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let flags = Flags::try_parse_from(args)?;
    let client = Client::from_kubeconfig(&flags.kubeconfig)?.with_watch_proxy();
    let speaker = Arc::new(Speaker::default());
    let table = watch::Sender::new(Table::new(flags.node_name, flags.cluster_cidr));
    tokio::spawn(task::lasting("status", status::serve(Arc::clone(&speaker), table.subscribe())?));
    let outcome = tokio::select! {
        () = shutdown.wait() => Ok(()),
        () = objects::follow_all(&client, &table) => Ok(()),
        outcome = settings::follow(flags.router_id, &speaker, &table) => outcome,
        outcome = follow_machine(flags.wait_for_proxy, &table) => outcome,
        () = run_controller(&speaker, &table) => Ok(()),
    };
    // The stop is final if the machine is shutting down (the marker file `ENDING` exists) or BGP has been switched off
    // (the settings file is gone). In any other case the service is only restarting, so the routers keep the routes
    // until the next process has announced them again.
    let is_final = Path::new(init_api::ENDING).exists() || !Path::new(bgp_api::SETTINGS_FILE).exists();
    speaker.stop(if is_final { Stop::Shutdown } else { Stop::Restart }).await;
    outcome
}

/// Records an event, and wakes the readers of the table if the event can affect the routes.
fn apply(table: &watch::Sender<Table>, event: Event) {
    table.send_if_modified(|table| table.apply(event));
}

/// Records when this machine becomes able to serve load balancer addresses, and when it begins to shut down.
async fn follow_machine(waits_for_proxy: bool, table: &watch::Sender<Table>) -> Outcome {
    if waits_for_proxy {
        wait_until_exists(Path::new(node_services::PROXY_SYNCED)).await?;
    }
    // Without `--wait-for-proxy`, the proxy counts as synced from the start.
    apply(table, Event::ProxySynced);
    wait_until_exists(Path::new(init_api::ENDING)).await?;
    apply(table, Event::ShuttingDown);
    std::future::pending().await
}

/// Hands the routes to the BGP sessions whenever they may have changed.
async fn run_controller(speaker: &Speaker, table: &watch::Sender<Table>) {
    let changes = stream::unfold(table.subscribe(), |mut receiver| async move {
        receiver.changed().await.ok()?;
        Some((All, receiver))
    });
    // Routes must be withdrawn promptly, so MIN_INTERVAL is the only pause between passes.
    Controller::singleton("bgp-routes")
        .reconcile_on(changes)
        .without_cooldown()
        .run(|_| reconcile(speaker, table))
        .await;
}

async fn reconcile(speaker: &Speaker, table: &watch::Sender<Table>) -> Result<Action, Error> {
    announce(speaker, &table.borrow());
    // All changes that arrive during this sleep are handled together in the next pass.
    tokio::time::sleep(MIN_INTERVAL).await;
    Ok(Action::AwaitChange)
}

fn announce(speaker: &Speaker, table: &Table) {
    let routes = table.routes().filter(|entry| entry.withheld.is_none()).map(|entry| entry.route).collect();
    // A router drops the previous process's routes once it is told that our routes are complete.
    let is_complete = table.waiting_for().is_none();
    speaker.announce(routes, is_complete);
}
