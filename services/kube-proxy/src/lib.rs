//! The service proxy: implements cluster IPs, node ports, external IPs and load balancer IPs like upstream's nftables
//! mode.
//!
//! Owns the table `ip kube-proxy` and the conntrack entries of Services. Must never touch pod interfaces, routes or
//! host ports (pod-network does). Start reading at [`services`], then [`frontends`], [`rules`] and [`conntrack`], which
//! are all pure. This file is the sync loop; [`health`] and [`status`] serve health checks.

mod bisection;
mod conntrack;
mod frontends;
mod health;
mod node;
mod rules;
mod server;
mod services;
mod status;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use client::{Changes, Client, Informer, InformerParams, Resource, resource};
use daemon::backoff::Backoff;
use daemon::{Outcome, Running, Shutdown};
use ipnet::Ipv4Net;
use tracing::{error, info, warn};

use bisection::Bisection;
use conntrack::Serving;
use node::Node;
use rules::{AffinitySets, Network};
use services::ServicePort;
use status::Status;

/// Back-off after a failed sync. The limit matches upstream's retry period.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
const SERVICECIDRS: Resource<'static> = Resource::new("networking.k8s.io", "v1", "servicecidrs", "ServiceCIDR", false);

/// Programs nftables on this node from the cluster's Services and EndpointSlices.
#[derive(Debug, Parser)]
#[command(name = "kube-proxy")]
struct Config {
    /// Path to the kubeconfig file for connecting to the API server.
    #[arg(long)]
    kubeconfig: PathBuf,
    /// CIDR range of the cluster's pods. Service traffic from outside this range is masqueraded.
    #[arg(long)]
    cluster_cidr: Ipv4Net,
    /// Name of this machine's Node.
    #[arg(long)]
    hostname_override: String,
    /// IP address and port on which to serve /healthz and /livez.
    #[arg(long, default_value = "0.0.0.0:10256")]
    healthz_bind_address: SocketAddr,
    /// IP address and port on which to serve /metrics and /proxyMode.
    #[arg(long, default_value = "127.0.0.1:10249")]
    metrics_bind_address: SocketAddr,
}

/// Runs until `shutdown`. The rules stay in place afterwards, so that Services survive a restart.
///
/// # Errors
/// Invalid flags or an unusable kubeconfig.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let config = Config::try_parse_from(args)?;
    let client = Client::from_kubeconfig(&config.kubeconfig)?;
    let status = Arc::new(Status::new());
    let (health, metrics) = (Arc::clone(&status), Arc::clone(&status));
    tokio::spawn(server::serve(config.healthz_bind_address, move |path| health.handle_health(path)));
    tokio::spawn(server::serve(config.metrics_bind_address, move |path| metrics.handle_metrics(path)));
    let informers = Informers::start(&client, &config.hostname_override);
    let mut changes = informers.subscribe();
    tokio::select! {
        () = informers.synced() => {}
        () = shutdown.wait() => return Ok(()),
    }
    let mut checks = health::Servers::new(Arc::clone(&status));
    let mut proxy = Proxy { status, applied: None, serving: Serving::default() };
    let mut retry = RETRY;
    loop {
        let (services, slices) = (informers.services.list(), informers.slices.list());
        let node = informers.node(&config.hostname_override);
        let network = Network {
            cluster_cidr: config.cluster_cidr,
            service_cidrs: services::service_cidrs(&informers.service_cidrs.list()),
            node_address: node.address,
        };
        proxy.status.set_node_eligible(node.eligible);
        checks.set(health::desired_checks(&services, &slices, &node));
        let is_done = proxy.reconcile(services::ports(&services, &slices, &node), network).await;
        tokio::select! {
            () = shutdown.wait() => return Ok(()),
            alive = next(&mut changes) => if !alive { return Ok(()) },
            () = retry.wait_after(is_done) => {}
        }
    }
}

struct Informers {
    services: Informer,
    slices: Informer,
    /// Watches only this machine's Node.
    node: Informer,
    service_cidrs: Informer,
}

impl Informers {
    fn start(client: &Client, node_name: &str) -> Self {
        let start = |resource, params| Informer::start(client.clone(), resource, params);
        let own = InformerParams { field_selector: format!("metadata.name={node_name}"), ..InformerParams::default() };
        Informers {
            services: start(resource::SERVICES, InformerParams::default()),
            slices: start(resource::ENDPOINTSLICES, InformerParams::default()),
            node: start(resource::NODES, own),
            service_cidrs: start(SERVICECIDRS, InformerParams::default()),
        }
    }

    fn subscribe(&self) -> [Changes; 4] {
        [&self.services, &self.slices, &self.node, &self.service_cidrs].map(Informer::subscribe)
    }

    /// Waits for the caches without which the first sync would break traffic that the existing rules allow.
    async fn synced(&self) {
        self.services.synced().await;
        self.slices.synced().await;
        self.node.synced().await;
    }

    fn node(&self, name: &str) -> Node {
        Node::new(name, self.node.get("", name).as_deref())
    }
}

/// Waits for a change and drains the rest, coalescing a burst into one sync.
async fn next(changes: &mut [Changes; 4]) -> bool {
    let [services, slices, node, service_cidrs] = changes;
    let first = tokio::select! {
        change = services.recv() => change,
        change = slices.recv() => change,
        change = node.recv() => change,
        change = service_cidrs.recv() => change,
    };
    for changes in changes {
        while changes.try_recv().is_ok() {}
    }
    first.is_some()
}

struct Proxy {
    status: Arc<Status>,
    /// The inputs of the rules that are currently in the kernel.
    applied: Option<(Vec<ServicePort>, Network)>,
    /// The endpoints as of the last conntrack cleanup.
    serving: Serving,
}

impl Proxy {
    /// Syncs the rules and deletes stale conntrack entries. Returns true on success.
    async fn reconcile(&mut self, ports: Vec<ServicePort>, network: Network) -> bool {
        let desired = (ports, network);
        if self.applied.as_ref() != Some(&desired) {
            self.status.queued();
            let start = Instant::now();
            if let Err(error) = apply(&desired.0, &desired.1).await {
                warn!(%error, "failed to apply service rules");
                self.status.sync_failed();
                return false;
            }
            info!(ports = desired.0.len(), "service rules applied");
            if self.applied.is_none() {
                // The first sync has loaded the conntrack module.
                conntrack::tune();
            }
            self.status.updated(start.elapsed());
            self.applied = Some(desired);
        }
        // Must follow the sync, or the old rules would recreate the deleted entries.
        self.delete_stale_flows().await
    }

    async fn delete_stale_flows(&mut self) -> bool {
        let Some((ports, network)) = &self.applied else { return false };
        let serving = Serving::new(ports, network.node_address);
        if serving == self.serving {
            return true;
        }
        let known = serving.clone().after(&self.serving);
        match netlink::delete_flows(|flow| known.is_stale(flow)).await {
            Ok(deleted) => {
                self.status.flows_deleted(deleted);
                self.serving = serving;
                true
            }
            Err(error) => {
                warn!(%error, "failed to delete stale conntrack entries");
                false
            }
        }
    }
}

/// Replaces the table in one transaction. If the kernel rejects some service ports, applies the others. With session
/// affinity, a new client that arrives between reading the old table and writing the new one may switch endpoints once.
async fn apply(ports: &[ServicePort], network: &Network) -> Outcome {
    let clients = if ports.iter().any(|port| port.affinity_seconds.is_some()) {
        rules::parse_affinity_sets(&netlink::nft("list sets ip").await?)
    } else {
        AffinitySets::new()
    };
    let rule_set = |ports: &[ServicePort]| rules::rule_set(ports, network, &clients);
    let Err(rejected) = netlink::nft(&rule_set(ports)).await else { return Ok(()) };
    if netlink::check_nft(&rule_set(&[])).await.is_err() {
        return Err(rejected.into());
    }
    let mut bisection = Bisection::new(ports.to_vec());
    while let Some(part) = bisection.next() {
        let result = netlink::check_nft(&rule_set(part)).await;
        bisection.record(result.is_ok());
    }
    let (accepted, left_out) = bisection.finish();
    netlink::nft(&rule_set(&accepted)).await?;
    for port in left_out {
        error!(service = port.name, error = %rejected, "skipping a Service whose rules the kernel rejects");
    }
    Ok(())
}
