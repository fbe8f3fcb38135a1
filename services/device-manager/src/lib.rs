//! Finds the machine's devices and offers them to pods, both as extended resources and for ResourceClaims.
//!
//! Owns the classes, the ledger of allocations, the CDI specification, the node's ResourceSlices and its feature
//! labels. Must never give a device to two owners, or offer one that the machine itself uses. Start reading at
//! [`manager`], which turns the devices from [`discovery`] and the [`ledger`] into the [`view`] that all other parts
//! follow: [`plugin`] and [`dra`] allocate, [`pods`] releases, [`network`] moves cards, and [`report`] tells about it.

mod cdi;
mod classes;
mod discovery;
mod dra;
mod files;
mod ledger;
mod ledger_file;
mod manager;
mod network;
mod nvidia;
mod plugin;
mod pods;
mod report;
#[cfg(test)]
mod testing;
mod view;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Parser;
use client::{Client, EventQueue, EventRecorder};
use daemon::{Outcome, Running, Shutdown, task};
use device_api::Settings;
use ipnet::IpNet;
use serde_json::Value;
use tokio::task::JoinSet;

use discovery::Discovery;
use manager::Manager;
pub use network::hook::{APPLET as CARD_HOOK, main as card_hook};

/// The target under which the kubelet's calls are logged.
const CALL_LOG: &str = "device_manager::calls";

/// Offers the devices of this node to pods.
#[derive(Debug, Parser)]
#[command(name = "device-manager")]
struct Flags {
    /// Path to a kubeconfig file with the identity of the node.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Name of the Node that this process runs on.
    #[arg(long)]
    node_name: String,
    /// The cluster's pod networks. The place of the node's pod CIDR in them decides its share of address pools.
    #[arg(long, value_delimiter = ',')]
    cluster_cidr: Vec<IpNet>,
    /// Path to the classes and other settings, in JSON.
    #[arg(long)]
    config: Option<PathBuf>,
    /// Directory below which sys and proc are read.
    #[arg(long, default_value = "/")]
    host_root: PathBuf,
    /// The kubelet's root directory.
    #[arg(long, default_value = "/var/lib/kubelet")]
    kubelet_root_dir: PathBuf,
    /// Directory in which the container runtime looks for CDI specifications.
    #[arg(long, default_value = "/var/run/cdi")]
    cdi_dir: PathBuf,
    /// Directory for the ledger of allocations.
    #[arg(long, default_value = "/var/lib/device-manager")]
    state_dir: PathBuf,
    /// Directory for sockets, and for records that end with the boot.
    #[arg(long, default_value = "/run/corten/devices")]
    run_dir: PathBuf,
    /// IP address and port on which to serve /metrics.
    #[arg(long, default_value = "127.0.0.1:9400")]
    metrics_bind_address: SocketAddr,
}

/// The parts that the tasks of the process share.
struct Context {
    flags: Flags,
    settings: Settings,
    manager: Manager,
    client: Client,
    recorder: EventRecorder,
    events: EventQueue,
}

impl Context {
    /// Records an Event of this type (`Normal` or `Warning`) in the background.
    fn note(&self, object: &Value, kind: &'static str, reason: &str, message: String) {
        self.events.note(&self.recorder, object, kind, reason, message);
    }
}

/// Runs until `shutdown`.
///
/// # Errors
/// Invalid flags or settings, an unusable kubeconfig, or a socket that cannot be bound.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let flags = Flags::try_parse_from(args)?;
    let settings: Settings = flags.config.as_deref().map(files::read_json).transpose()?.unwrap_or_default();
    let client = Client::from_kubeconfig(&flags.kubeconfig)?;
    let context = Arc::new(Context {
        manager: Manager::open(&flags),
        recorder: EventRecorder::new(client.clone(), "device-manager", Some(&flags.node_name)),
        events: EventQueue::start(),
        flags,
        settings,
        client,
    });
    // Until the first scan, every allocated device would seem to be gone.
    let discovery = Discovery::start(Arc::clone(&context)).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(task::lasting("discovery", discovery.follow()));
    tasks.spawn(task::lasting("device plugins", plugin::serve(Arc::clone(&context))));
    tasks.spawn(task::lasting("DRA driver", dra::serve(Arc::clone(&context))));
    tasks.spawn(task::lasting("pods", pods::follow(Arc::clone(&context))));
    tasks.spawn(task::lasting("NICs", network::serve(Arc::clone(&context))));
    tasks.spawn(task::lasting("reports", report::serve(Arc::clone(&context))));
    shutdown.wait().await;
    tasks.shutdown().await;
    dra::withdraw(&context).await;
    Ok(())
}
