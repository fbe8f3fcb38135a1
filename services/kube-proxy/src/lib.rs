//! The service proxy: implements cluster IPs, node ports, external IPs and load balancer IPs in nftables.
//!
//! Owns the tables `ip kube-proxy` and `ip6 kube-proxy` and the conntrack entries of Services. Must never touch pod
//! interfaces, routes or host ports (pod-network does). Start reading at [`frontends`], then [`rules`]. A change takes
//! this path, of which only the ends do I/O, and no step looks at Services that have not changed:
//!
//! ```text
//! events ──▶ cluster ──changed Services──▶ frontends ──replaced routes──▶ queue ──▶ table ──batch──▶ proxier
//! ```

mod budget;
mod cluster;
mod config;
mod conntrack;
mod endpoints;
mod events;
mod frontends;
mod health;
mod metrics;
mod network;
mod node;
mod objects;
mod proxier;
mod queue;
mod rules;
#[cfg(test)]
mod simulation;
mod status;
mod table;

use std::sync::Arc;
use std::time::Duration;

use client::follow::Delta;
use client::{Client, EventQueue, EventRecorder};
use daemon::backoff::Backoff;
use daemon::{Outcome, Running, Shutdown, pending, task};
use jiff::Timestamp;
use netlink::nftables::{Connection, Family};
use node_services::budget::{REASON, exceeded};
use serde_json::json;
use tokio::sync::mpsc::Receiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use cluster::Cluster;
use config::Config;
use events::Event;
use network::{FAMILIES, Network, NodeState};
use node::{Change, Node};
use proxier::Proxier;
use status::Status;

const NAME: &str = "kube-proxy";
/// Back-off after a failed sync. The limit matches upstream's retry period.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// The maximum number of changes per sync whose latency is measured.
const TRIGGERS_MAX: usize = 10_000;

/// Runs until `shutdown`. The rules stay in place afterwards, so that Services survive a restart.
///
/// # Errors
/// An invalid configuration, an unusable kubeconfig, or a kernel without netfilter. Later, as upstream, a Node
/// that is deleted or gets other addresses.
pub fn run(args: Vec<String>, shutdown: Shutdown) -> Running {
    Box::pin(run_process(args, shutdown))
}

async fn run_process(args: Vec<String>, shutdown: Shutdown) -> Outcome {
    let config = Config::new(args)?;
    if config.only_checks {
        return Ok(());
    }
    let connection = Connection::new()?;
    if config.cleans_up {
        for (family, _) in FAMILIES {
            proxier::delete_table(&connection, family).await?;
        }
        return Ok(());
    }
    let client = Client::from_kubeconfig(&config.kubeconfig)?.with_watch_proxy();
    let status = Arc::new(Status::default());
    let mut tasks = JoinSet::new();
    if let Some(address) = config.healthz_address {
        let status = Arc::clone(&status);
        tasks.spawn(task::lasting("healthz", daemon::http::serve(address, move |path, _| status.handle_health(path))));
    }
    if let Some(address) = config.metrics_address {
        let status = Arc::clone(&status);
        tasks.spawn(task::lasting(
            "metrics",
            daemon::http::serve(address, move |path, headers| status.handle_metrics(path, headers)),
        ));
    }
    let events = events::start(&mut tasks, &client, &config, &connection)?;
    let mut proxiers = Vec::new();
    for (family, _) in FAMILIES {
        let network = Network::new(family, &config, &NodeState::default());
        let proxier = Proxier::new(connection.clone(), network, Arc::clone(&status));
        Arc::clone(&proxier.cleaner).start(family, Arc::clone(&status))?;
        proxiers.push(proxier);
    }
    let cluster = Cluster::new(&config.node_name);
    let started = Timestamp::now();
    let triggers = Vec::new();
    let recorder = EventRecorder::new(client, NAME, Some(&config.node_name));
    let proxy = Proxy {
        recorder,
        reports: EventQueue::start(),
        has_factors: false,
        config,
        cluster,
        proxiers,
        status,
        node: None,
        started,
        triggers,
        awaited: None,
    };
    tokio::select! {
        outcome = proxy.run(events) => outcome?,
        () = shutdown.wait() => {}
    }
    Ok(())
}

struct Proxy {
    recorder: EventRecorder,
    reports: EventQueue,
    has_factors: bool,
    config: Config,
    cluster: Cluster,
    proxiers: Vec<Proxier>,
    status: Arc<Status>,
    /// Unset until the Nodes have been listed.
    node: Option<Node>,
    started: Timestamp,
    /// The trigger times of the endpoint changes that are not awaited yet.
    triggers: Vec<(Family, Timestamp)>,
    awaited: Option<Awaited>,
}

/// All changes up to some moment. The rules are late until these are in effect, however many have followed them.
struct Awaited {
    queued_by: std::time::Instant,
    triggers: Vec<(Family, Timestamp)>,
}

impl Proxy {
    async fn run(mut self, mut events: Receiver<Event>) -> Result<(), Change> {
        let mut retry = RETRY;
        let mut is_tuned = false;
        // The earliest time of the next sync, and whether one is needed.
        let mut earliest = None;
        let mut is_due = false;
        // The time of the next round, if changes are queued and no event comes first.
        let mut next_round = None;
        loop {
            let mut burst = Vec::new();
            tokio::select! {
                count = events.recv_many(&mut burst, events::QUEUE_CAPACITY) => if count == 0 { return Ok(()) },
                () = sleep_until(earliest.unwrap_or_else(Instant::now)), if earliest.is_some() => earliest = None,
                () = sleep_until(next_round.unwrap_or_else(Instant::now)), if next_round.is_some() => {
                    next_round = None;
                    is_due = true;
                }
            }
            is_due |= !burst.is_empty();
            burst.into_iter().try_for_each(|event| self.handle(event))?;
            if !is_due || earliest.is_some() || self.node.is_none() || !self.has_factors || !self.cluster.has_synced() {
                continue;
            }
            let start = Instant::now();
            is_due = !self.sync().await;
            if !is_due && self.oldest_queued().is_some() {
                // Half of the time is left to the transactions of other tables.
                next_round = Some(Instant::now() + start.elapsed());
                continue;
            }
            let pause = if is_due { retry.next_delay() } else { self.config.min_sync_period };
            earliest = (!pause.is_zero()).then(|| Instant::now() + pause);
            if !is_due {
                retry.reset();
                // The first sync has loaded the conntrack module.
                if !std::mem::replace(&mut is_tuned, true) {
                    let config = self.config.conntrack;
                    daemon::task::blocking(move || conntrack::tune(&config)).await;
                }
            }
        }
    }

    fn handle(&mut self, event: Event) -> Result<(), Change> {
        match event {
            Event::Factors(factors) => {
                self.has_factors = true;
                self.cluster.budgets.set_factors(factors);
            }
            Event::Service(delta) => {
                if self.cluster.on_service(*delta) {
                    self.status.changed(status::SERVICE);
                }
            }
            Event::Slice(delta) => {
                let trigger = if let Delta::Applied(slice) = &*delta { slice.trigger() } else { None };
                if self.cluster.on_slice(*delta) {
                    self.status.changed(status::ENDPOINT);
                    let has_room = self.triggers.len() < TRIGGERS_MAX;
                    self.triggers.extend(trigger.filter(|(_, time)| has_room && *time > self.started));
                }
            }
            Event::NodeState(node_state) => {
                self.node.replace(node_state.node.clone()).unwrap_or_default().check_successor(&node_state.node)?;
                self.status.set_node_eligible(node_state.node.is_eligible);
                for proxier in &mut self.proxiers {
                    proxier.set_network(Network::new(proxier.family(), &self.config, &node_state));
                }
            }
            Event::TableChanged(family) => {
                tracing::info!(?family, "somebody else may have changed the table");
                self.proxiers.iter_mut().filter(|one| one.family() == family).for_each(Proxier::force_full_sync);
            }
        }
        Ok(())
    }

    fn report_over_budget(&self, service: &str) {
        let (namespace, name) = service.split_once('/').unwrap_or_default();
        let uid = self.cluster.get(service).and_then(|entry| entry.service.as_ref()).map(|found| &found.uid);
        let metadata = json!({"namespace": namespace, "name": name, "uid": uid});
        let object = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata});
        let message = format!("The Service is not served: {}", exceeded("Services"));
        self.reports.note(&self.recorder, &object, "Warning", REASON, message);
    }

    fn oldest_queued(&self) -> Option<std::time::Instant> {
        self.proxiers.iter().filter_map(|proxier| proxier.queue.oldest()).min()
    }

    /// Returns true if the kernel has accepted the transactions of all families.
    async fn sync(&mut self) -> bool {
        pending::begin(NAME);
        for service in self.cluster.enforce_budgets() {
            self.report_over_budget(&service);
        }
        let changed = self.cluster.take_changed();
        let mut is_done = true;
        for proxier in &mut self.proxiers {
            is_done &= proxier.sync(&self.cluster, &changed).await;
        }
        if is_done {
            self.report_progress();
        }
        is_done
    }

    fn report_progress(&mut self) {
        let oldest = self.oldest_queued();
        let awaited = self.awaited.get_or_insert_with(|| Awaited {
            queued_by: std::time::Instant::now(),
            triggers: std::mem::take(&mut self.triggers),
        });
        match oldest {
            Some(oldest) if oldest <= awaited.queued_by => return,
            Some(_) => {}
            None => {
                awaited.triggers.append(&mut self.triggers);
                self.status.changes_applied();
            }
        }
        pending::end(NAME);
        // For bgp-speaker, which says so if it waits for the file.
        let _ = std::fs::File::create_new(node_services::PROXY_SYNCED);
        for (family, time) in self.awaited.take().into_iter().flat_map(|awaited| awaited.triggers) {
            self.status.record(family, |metrics| metrics.programmed(time));
        }
    }
}
