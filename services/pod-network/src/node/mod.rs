//! The pod-network daemon: maintains the CNI configuration, routes and tunnels to all pods, and rules for pod traffic.
//!
//! Each node tells the others about itself in an [`announcement`]. From the [`members`] and the [`underlay`], [`plan`]
//! computes the desired state, which [`network`] applies as [`rules`], [`tunnels`] and [`routes`]. This file starts a
//! round whenever a Node, a link, an address or a table of rules changes.

mod announcement;
mod config;
mod keys;
mod members;
mod network;
mod plan;
mod routes;
mod rules;
mod tunnels;
mod underlay;

use std::time::{Duration, Instant};

use announcement::Announcement;
use clap::Parser;
use client::follow::{Delta, follow};
use client::{Client, EventQueue, EventRecorder, resource};
use config::Config;
use daemon::backoff::{Backoff, cooldown_after};
use daemon::{Outcome, Shutdown};
use keys::Keys;
use members::{Node, NodeCache};
use netlink::nftables::{Connection, Family, TableMonitor};
use netlink::{Handle, LinkMonitor};
use network::{Failures, Network};
use tokio::sync::{mpsc, watch};
use tracing::warn;
use underlay::Underlay;

use crate::{cni, policy};

const KEY_FILE: &str = "/run/corten/pod-network.key";
/// Back-off after a failed reconciliation, since no further event may arrive.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(20));
/// The window in which changes are coalesced into one reconciliation.
const COALESCE_WINDOW: Duration = Duration::from_millis(10);
/// From this many nodes on, a [`rest`] follows each reconciliation.
const MANY_NODES: usize = 100;

/// Runs until `shutdown`.
///
/// # Errors
/// Invalid flags, an unusable kubeconfig, or failure to open a netlink socket or to store a key.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> daemon::Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let config = Config::try_parse_from(args)?;
    let client = Client::from_kubeconfig(&config.kubeconfig)?.with_watch_proxy();
    if config.network_policy {
        policy::start(&client, &config.node_name, &config.service_cluster_ip_range)?;
        policy::share_kubeconfig(&config.kubeconfig)?;
    } else {
        policy::disable().await?;
    }
    let (sender, deltas) = mpsc::channel(64);
    let (unpublished, missing) = watch::channel(None);
    let nodes = follow(client.with_node_view(), resource::NODES, "", sender, std::convert::identity::<Delta<Node>>);
    let publisher = announcement::publish(client.clone(), config.node_name.clone(), missing);
    let nftables = Connection::new()?;
    let process = Process {
        deltas,
        monitor: LinkMonitor::new()?,
        ipv4_table: TableMonitor::new(&nftables, Family::Ip, rules::TABLE)?,
        ipv6_table: TableMonitor::new(&nftables, Family::Ip6, rules::TABLE)?,
        ipv4_host_ports: TableMonitor::new(&nftables, Family::Ip, cni::HOST_PORTS_TABLE)?,
        ipv6_host_ports: TableMonitor::new(&nftables, Family::Ip6, cni::HOST_PORTS_TABLE)?,
        members: NodeCache::default(),
        underlay: Underlay::default(),
        keys: Keys::open(KEY_FILE.into())?,
        network: Network::new(Handle::new()?, nftables),
        unpublished,
        events: EventQueue::start(),
        recorder: EventRecorder::new(client, "pod-network", Some(&config.node_name)),
        config,
    };
    tokio::select! {
        () = shutdown.wait() => {}
        () = nodes => {}
        () = publisher => {}
        () = process.run() => {}
    }
    Ok(())
}

/// Returns the time for which changes are only collected after a reconciliation. Each one plans the routes to all
/// nodes, so one for each join would keep a growing cluster busy. `cost` is elapsed time, which includes that of `nft`.
fn rest(nodes: usize, cost: Duration) -> Duration {
    if nodes < MANY_NODES { Duration::ZERO } else { cooldown_after(cost) }
}

struct Process {
    config: Config,
    deltas: mpsc::Receiver<Delta<Node>>,
    monitor: LinkMonitor,
    ipv4_table: TableMonitor,
    ipv6_table: TableMonitor,
    ipv4_host_ports: TableMonitor,
    ipv6_host_ports: TableMonitor,
    members: NodeCache,
    underlay: Underlay,
    keys: Keys,
    network: Network,
    /// Holds the announcement while the Node lacks it.
    unpublished: watch::Sender<Option<Announcement>>,
    events: EventQueue,
    recorder: EventRecorder,
}

impl Process {
    async fn run(mut self) {
        // Until the initial list is complete, the routes to the missing nodes would look stale.
        while !self.members.is_synced {
            self.changed().await;
        }
        let mut backoff = RETRY;
        let mut retry = None;
        loop {
            let started = Instant::now();
            let is_retry = retry.take_if(|at| *at <= started).is_some();
            let mut failures = Failures::default();
            let outcome = self.reconcile(&mut failures).await;
            let rested = Instant::now() + rest(self.members.by_name.len(), started.elapsed());
            failures.record("read the kernel's tables", outcome);
            if failures.any {
                retry.get_or_insert_with(|| Instant::now() + backoff.next_delay());
            } else {
                (backoff, retry) = (RETRY, None);
            }
            // Report only after a retry: a new node is briefly unreachable until it publishes its announcement.
            if is_retry {
                self.report(&failures);
            }
            let has_node = self.members.by_name.contains_key(&*self.config.node_name);
            match retry.into_iter().chain(self.keys.due().filter(|_| has_node)).min() {
                Some(due) => drop(tokio::time::timeout_at(due.into(), self.changed()).await),
                None => self.changed().await,
            }
            let end = rested.max(Instant::now() + COALESCE_WINDOW);
            while Instant::now() < end && tokio::time::timeout_at(end.into(), self.changed()).await.is_ok() {}
        }
    }

    /// Waits for a change that matters. Cancel-safe.
    async fn changed(&mut self) {
        loop {
            let matters = tokio::select! {
                Some(delta) = self.deltas.recv() => {
                    self.members.apply(delta, &self.config.node_name, &self.config.cluster_cidr)
                }
                link = self.monitor.changed() => link.is_none_or(|link| !cni::is_pod_link(&link.name)),
                _ = self.ipv4_table.changed() => true,
                _ = self.ipv6_table.changed() => true,
                _ = self.ipv4_host_ports.changed() => true,
                _ = self.ipv6_host_ports.changed() => true,
            };
            if matters {
                return;
            }
        }
    }

    /// Does one reconciliation. Without its Node or a pod CIDR, this node leaves everything as it is.
    async fn reconcile(&mut self, failures: &mut Failures) -> Outcome {
        let Config { node_name: name, cluster_cidr: cluster, encapsulation, mtu, .. } = &self.config;
        let Some(own) = self.members.by_name.get(name.as_str()) else {
            self.unpublished.send_replace(None);
            return Ok(());
        };
        let published = own.announcement.as_ref();
        let request = self.members.rotation.as_deref().unwrap_or_default();
        let advanced = self.keys.advance(published.map(|published| published.public_key), request, Instant::now());
        failures.record("rotate the WireGuard key", advanced.map_err(Into::into));
        let kernel = self.network.observe().await?;
        self.underlay.update(&own.addresses, &kernel);
        let segments = self.underlay.segments.clone();
        let public_key = self.keys.announced();
        let announcement = &Announcement { encapsulation: *encapsulation, segments, public_key };
        self.unpublished.send_replace((published != Some(announcement)).then(|| announcement.clone()));
        let local = plan::Local { name, cluster, announcement, link_mtu: self.underlay.mtu, mtu: *mtu };
        if let Some(address) = self.members.machine_within(own) {
            failures.record_for_node(name, &format!("its pod CIDR contains {address}, the address of a machine"));
        } else if let Some(plan) = plan::plan(&self.members, local) {
            plan.refused.iter().for_each(|(node, reason)| failures.record_for_node(node, reason));
            self.network.apply(&plan, &self.config, kernel, self.keys.private(), failures).await;
        }
        Ok(())
    }

    fn report(&self, failures: &Failures) {
        for (node, reason) in &failures.nodes {
            warn!(node = &**node, error = reason.as_str(), "no route to a node's pods");
            let message = format!("{} has no route to the pods of this node: {reason}", self.config.node_name);
            // The reason that upstream's route controller gives.
            self.events.note(&self.recorder, &self.members.reference(node), "Warning", "FailedToCreateRoute", message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_large_cluster_rests_between_reconciliations() {
        for (nodes, cost, millis) in [(99, 500, 0), (100, 10, 90), (5000, 200, 1800), (5000, 60_000, 5000)] {
            assert_eq!(rest(nodes, Duration::from_millis(cost)).as_millis(), millis, "{nodes} nodes, {cost} ms");
        }
    }
}
