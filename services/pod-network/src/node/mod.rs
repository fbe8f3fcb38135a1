//! The pod-network daemon: maintains the CNI configuration, routes to all pods, and rules for pod traffic.
//!
//! [`plan`] computes the desired state from Nodes and [`routes`] tracks retries; both are pure. This file reconciles
//! whenever a Node changes. The kernel silently deletes routes along with the address or link that they need, so they
//! are also reinstalled when either comes back.

mod plan;
mod routes;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Parser;
use client::{Client, EventQueue, EventRecorder, Informer, InformerParams, resource};
use daemon::backoff::Backoff;
use daemon::{Outcome, Shutdown};
use ipnet::Ipv4Net;
use netlink::{Handle, Monitor};
use plan::Plan;
use routes::Routes;
use tracing::{info, warn};

use crate::cni;

/// Path in containerd's CNI configuration directory.
const CONFIGURATION: &str = "/run/cni/net.d/10-corten.conflist";
/// Back-off after a failed reconciliation, since no further event may arrive.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Maintains this node's CNI configuration and its routes to pods.
#[derive(Debug, Parser)]
#[command(name = "pod-network")]
struct Config {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// Name of this machine's Node.
    #[arg(long)]
    node_name: String,
    /// CIDR range of the cluster's pods. Pod traffic to other destinations is masqueraded.
    #[arg(long)]
    cluster_cidr: Ipv4Net,
    /// CIDR range of Service cluster IPs. Host ports do not apply to these addresses.
    #[arg(long)]
    service_cluster_ip_range: Ipv4Net,
}

/// Runs until `shutdown`.
///
/// # Errors
/// Invalid flags, an unusable kubeconfig, or failure to open a netlink socket.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> daemon::Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let config = Config::try_parse_from(args)?;
    let client = Client::from_kubeconfig(&config.kubeconfig)?;
    let nodes = Informer::start(client.clone(), resource::NODES, InformerParams::default());
    let mut changes = nodes.subscribe();
    let mut network = Network {
        handle: Handle::new()?,
        events: EventQueue::start(),
        recorder: EventRecorder::new(client, "pod-network", Some(&config.node_name)),
        routes: Routes::default(),
        configured: None,
        config,
    };
    tokio::select! {
        () = nodes.synced() => {}
        () = shutdown.wait() => return Ok(()),
    }
    let (mut retry, mut monitor) = (RETRY, Monitor::new()?);
    loop {
        let plan = plan::plan(&nodes.list(), &network.config.node_name, network.config.cluster_cidr);
        let is_done = network.reconcile(plan, &nodes).await;
        let due = network.routes.next_due();
        tokio::select! {
            () = shutdown.wait() => return Ok(()),
            changed = changes.recv() => if changed.is_none() { return Ok(()) },
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {}
            () = monitor.changed() => network.reinstall(),
            () = retry.wait_after(is_done) => {}
        }
        while changes.try_recv().is_ok() {}
    }
}

struct Network {
    config: Config,
    handle: Handle,
    events: EventQueue,
    recorder: EventRecorder,
    routes: Routes,
    /// The last plan for which `configure` succeeded.
    configured: Option<Plan>,
}

impl Network {
    /// Schedules everything for reinstallation: when a link or an address has come back, the routes that needed it are
    /// gone.
    fn reinstall(&mut self) {
        self.routes.reinstall(Instant::now());
        self.configured = None;
    }

    /// Applies the plan. Returns true on success, not counting routes that are in back-off.
    async fn reconcile(&mut self, plan: Plan, nodes: &Informer) -> bool {
        self.routes.set_desired(&plan.routes, Instant::now());
        self.install_routes(nodes).await;
        if self.configured.as_ref() == Some(&plan) {
            return true;
        }
        match self.configure(&plan).await {
            Ok(()) => {
                info!(subnet = ?plan.subnet, routes = plan.routes.len(), "pod network configured");
                self.configured = Some(plan);
                true
            }
            Err(error) => {
                warn!(error = %daemon::chain(error.as_ref()), "failed to configure the pod network");
                false
            }
        }
    }

    /// Installs the routes that are due. A failure only affects the pods of that route's node.
    async fn install_routes(&mut self, nodes: &Informer) {
        for route in self.routes.due(Instant::now()) {
            let outcome = self.handle.replace_route(&route.route).await;
            self.routes.record_attempt(&route, outcome.is_ok(), Instant::now());
            let Err(error) = outcome else { continue };
            let (subnet, gateway) = (route.route.destination, route.route.gateway);
            let reason = daemon::chain(&error);
            warn!(node = route.node, %subnet, ?gateway, error = %reason, "failed to add the route to a node's pods");
            if let Some(node) = nodes.get("", &route.node) {
                let message =
                    format!("{} has no route to the pods of this node ({subnet}): {reason}", self.config.node_name);
                // The reason that upstream's route controller gives.
                self.events.note(&self.recorder, &node, "Warning", "FailedToCreateRoute", message);
            }
        }
    }

    async fn configure(&self, plan: &Plan) -> Outcome {
        let (cluster, mut refused) = (self.config.cluster_cidr, None);
        for stale in plan::stale_routes(&self.handle.routes().await?, plan, cluster) {
            refused = self.handle.delete_route(&stale).await.err().or(refused);
        }
        cni::restore_routes(&self.handle, plan.node_address).await?;
        netlink::nft(&plan::rules(cluster)).await?;
        // Written last, because containerd reports the network as ready once the file exists.
        match plan.cni_configuration(self.config.service_cluster_ip_range) {
            Some(text) => write_atomically(Path::new(CONFIGURATION), &text)?,
            None => info!("waiting for this node's pod CIDR"),
        }
        refused.map_or(Ok(()), |error| Err(error.into()))
    }
}

fn write_atomically(path: &Path, text: &str) -> std::io::Result<()> {
    let temporary = path.with_extension("tmp");
    if let Some(dir) = path.parent() {
        std::fs::create_dir_all(dir)?;
    }
    std::fs::write(&temporary, text)?;
    std::fs::rename(&temporary, path)
}
