//! The task that configures the machine's network. Whenever the configuration, a DHCP lease or a link changes, the task
//! reads the kernel's state, plans the steps that lead to the desired state, and applies those steps.

use std::net::IpAddr;
use std::time::Duration;

use machine_api::v1::NetworkSummary;
use machine_config::InitialNetwork;
use netlink::{Handle, Link, LinkMonitor};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::dhcp::clients::Clients;
use super::identity::Family;
use super::plan::{Plan, plan};
use super::problem::Problem;
use super::record::Record;
use super::snapshot::{self, Nic, Snapshot};
use super::{Desired, apply, identity, pod_nics, resolver};
use crate::host::blocking::{NETWORK, STATE_READS};
use crate::host::files::{self, Entry};
use crate::identity::credentials::Node;
use crate::machine::{Machine, Paths};

/// The limit on consecutive rounds of planning and applying. It is high enough for the most complex change, which is to
/// replace a bond that carries a bridged VLAN.
const MAX_ROUNDS: usize = 10;

/// After the kernel has rejected a step, link events trigger no new plan for this long. The rejected step may itself
/// cause link events, and would otherwise be retried in a tight loop.
const HOLD_OFF: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Reconfigure {
    pub(super) desired: Desired,
    pub(super) done: oneshot::Sender<Vec<Problem>>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Status {
    pub(crate) node: Option<Node>,
    pub(super) is_dual_stack: bool,
    /// The first of the cluster's families in which the machine has no node IP.
    pub(super) missing_family: Option<Family>,
    /// The state of the links in words, for someone at the console.
    pub(crate) links: String,
    /// The NTP servers that DHCP offers.
    pub(crate) time_servers: Vec<IpAddr>,
}

pub(super) struct Task {
    paths: Paths,
    configured: Desired,
    initial: watch::Receiver<InitialNetwork>,
    /// The configuration combined with the initial network.
    desired: Desired,
    fallback_name: String,
    handle: Handle,
    monitor: LinkMonitor,
    clients: Clients,
    /// What machined has configured so far, including the DHCP leases. It survives a restart of machined.
    record: Record,
    /// The names of the links that the last plan wanted.
    names: Vec<String>,
    problems: Vec<Problem>,
    /// The resolver and host name files as last written.
    written: Option<[Entry; 3]>,
    status: watch::Sender<Status>,
    summary: watch::Sender<NetworkSummary>,
    /// True if another plan is due: a link has changed, the kernel's state could not be read, or a NIC is on its way to
    /// or from a pod.
    is_stale: bool,
    /// The earliest time for a plan that `is_stale` causes. See [`HOLD_OFF`].
    not_before: Instant,
}

impl Task {
    pub(super) async fn start(
        machine: &Machine,
        desired: Desired,
        fallback_name: String,
    ) -> Result<(Self, watch::Receiver<Status>), netlink::Error> {
        let handle = Handle::new()?;
        if let Some(loopback) = handle.link_by_name("lo").await? {
            handle.set_up(loopback.index).await?;
        }
        // Without `promote_secondaries`, deleting a link's primary address also deletes its secondary addresses in the
        // same subnet.
        if let Err(error) = NETWORK.run(|| linux::sysctl::set("net.ipv4.conf.all.promote_secondaries", "1")).await {
            tracing::warn!("{error}");
        }
        let (status, receiver) = watch::channel(Status::default());
        let mut task = Self {
            record: Record::load(&machine.paths),
            paths: machine.paths.clone(),
            summary: machine.network.clone(),
            configured: desired,
            initial: machine.initial_network.subscribe(),
            desired: Desired::default(),
            fallback_name,
            handle,
            monitor: LinkMonitor::new()?,
            clients: Clients::new(),
            names: Vec::new(),
            problems: Vec::new(),
            written: None,
            status,
            is_stale: false,
            not_before: Instant::now(),
        };
        task.converge().await;
        Ok((task, receiver))
    }

    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<Reconfigure>) {
        loop {
            tokio::select! {
                // The branches are polled in order, so all pending link events are read before one plan handles them.
                biased;
                Some(Reconfigure { desired, done }) = requests.recv() => {
                    self.configured = desired;
                    self.converge().await;
                    let _ = done.send(self.problems.clone());
                }
                Ok(()) = self.initial.changed() => self.converge().await,
                change = self.clients.changed() => {
                    let mut record = self.record.clone();
                    change.apply(&mut record.bindings);
                    self.remember(&record);
                    self.converge().await;
                }
                link = self.monitor.changed() => self.note_change(link).await,
                () = tokio::time::sleep_until(self.not_before), if self.is_stale => self.converge().await,
            }
        }
    }

    /// Schedules a new plan after a link event from the kernel. The frequent events about the links of pods are
    /// ignored.
    async fn note_change(&mut self, link: Option<Link>) {
        if self.is_stale {
            return;
        }
        self.is_stale = match link {
            // A link that the last plan did not want matters only if it is a NIC.
            Some(link) if !self.names.contains(&link.name) => {
                NETWORK.run_with(&self.paths, move |paths| Nic::read(&link, paths).is_some()).await
            }
            // The event is about one of our links, or does not say which link it is about.
            _ => true,
        };
    }

    /// Returns false for the links of pods.
    fn is_relevant(&self, link: &Link, snapshot: &Snapshot) -> bool {
        self.names.contains(&link.name) || snapshot.nics.contains_key(&link.index)
    }

    /// Brings the kernel to the desired state and logs new problems. After a failure, the next plan is delayed.
    async fn converge(&mut self) {
        self.desired = self.configured.or_initial(&self.initial.borrow_and_update().network);
        let outcome = self.plan_and_apply().await;
        self.is_stale |= outcome.is_err();
        let problems = outcome.unwrap_or_else(|error| vec![Problem::Unobservable(error.to_string())]);
        if self.is_stale || problems.iter().any(|problem| matches!(problem, Problem::Refused { .. })) {
            self.not_before = Instant::now() + HOLD_OFF;
        }
        for problem in problems.iter().filter(|problem| !self.problems.contains(problem)) {
            tracing::warn!("network: {problem}");
        }
        self.problems = problems;
    }

    /// Plans and applies until no step is left that the kernel accepts. Returns the remaining problems.
    async fn plan_and_apply(&mut self) -> Result<Vec<Problem>, netlink::Error> {
        let mut round = 0;
        loop {
            round += 1;
            let mut snapshot = Snapshot::read(&self.handle, &self.paths).await?;
            // `hide` leaves out the NICs that are on their way to or from a pod, and returns true if there are any. No
            // event reports that a NIC has finished returning, so plan again later.
            self.is_stale = pod_nics::hide(&mut snapshot, &self.paths);
            let plan = plan(&self.desired.network.interfaces, &snapshot, &self.record);
            self.remember(&plan.record);
            let mut refused = Vec::new();
            for (link, step) in &plan.steps {
                // A step that succeeds but is still planned in the last round is reported as refused, to end the loop.
                let reason = match apply::apply(&self.handle, link, step).await {
                    Ok(()) if round < MAX_ROUNDS => {
                        tracing::info!("{link}: {step:?}");
                        continue;
                    }
                    Ok(()) => format!("{step:?} has no lasting effect"),
                    Err(error) => error.to_string(),
                };
                refused.push(Problem::Refused { link: link.clone(), reason });
            }
            // The plan was empty or none of its steps succeeded, so another round would change nothing.
            if refused.len() == plan.steps.len() {
                let stored_hostname = STATE_READS.run_with(&self.paths, Paths::read_hostname).await;
                let known_hostname = stored_hostname.or_else(|| self.initial.borrow().network.hostname.clone());
                self.publish(&plan, &snapshot, known_hostname.as_deref());
                return Ok([plan.problems, refused].concat());
            }
        }
    }

    /// Replaces the record, and stores it if it has changed.
    fn remember(&mut self, record: &Record) {
        if self.record != *record {
            self.record = record.clone();
            if let Err(error) = record.store(&self.paths) {
                tracing::error!("{error}");
            }
        }
    }

    /// Brings the DHCP clients, host name, resolver files and status in line with the final plan.
    fn publish(&mut self, plan: &Plan, snapshot: &Snapshot, stored_hostname: Option<&str>) {
        self.clients.run_only(&plan.clients, &plan.record.bindings);
        self.names = plan.wanted.iter().map(|wanted| wanted.name.clone()).collect();
        let name = identity::hostname(&self.desired, stored_hostname, plan, &self.fallback_name);
        let node = identity::node(&self.desired, plan, snapshot, &name);
        let offered: Vec<_> = plan.record.bindings.iter().flat_map(|b| &b.lease.nameservers).copied().collect();
        let domains: Vec<_> = plan.record.bindings.iter().flat_map(|b| &b.lease.search_domains).cloned().collect();
        let address = node.as_ref().map(|node| node.ip);
        let entries = resolver::files(&self.desired.network, &offered, &domains, &name, address);
        if self.written.as_ref() != Some(&entries) {
            if let Err(error) = nix::unistd::sethostname(&name) {
                tracing::warn!("host name {name}: {error}");
            }
            match files::write_all(&self.paths, &entries) {
                Ok(()) => self.written = Some(entries),
                Err(error) => tracing::error!("{error}"),
            }
        }
        let mut time_servers: Vec<_> =
            plan.record.bindings.iter().flat_map(|b| &b.lease.time_servers).copied().collect();
        // An NTP server that is offered on two links must not count twice when the servers' times are compared.
        time_servers.sort();
        time_servers.dedup();
        self.summary.send_replace(self.summarize(snapshot, node.as_ref(), &offered));
        let is_missing = |family: &Family| node.iter().flat_map(Node::ips).all(|ip| Family::of(ip) != *family);
        let missing_family = self.desired.families.iter().copied().find(is_missing);
        let is_dual_stack = self.desired.families.len() == 2;
        let status = Status { node, is_dual_stack, missing_family, links: self.describe(snapshot), time_servers };
        self.status.send_if_modified(|current| {
            let is_changed = *current != status;
            *current = status;
            is_changed
        });
    }

    /// Summarizes the addresses, routes and DNS servers. `offered` are the DNS servers from DHCP.
    fn summarize(&self, snapshot: &Snapshot, node: Option<&Node>, offered: &[IpAddr]) -> NetworkSummary {
        let links = snapshot.links.iter().filter(|link| self.is_relevant(link, snapshot));
        let defaults = snapshot.routes.iter().filter(|route| route.destination.prefix_len() == 0);
        NetworkSummary {
            node_address: node.map(|node| node.ip.to_string()).unwrap_or_default(),
            addresses: links.flat_map(|link| snapshot.global_addresses(link.index)).map(|a| a.to_string()).collect(),
            gateways: defaults.filter_map(|route| Some(route.gateway?.to_string())).collect(),
            resolvers: resolver::servers(&self.desired.network, offered).map(ToString::to_string).collect(),
            routes: snapshot.site_routes(&self.record.routes, |link| self.is_relevant(link, snapshot)),
        }
    }

    fn describe(&self, snapshot: &Snapshot) -> String {
        let describe = |link: &Link| {
            let mut text = format!("{} ({}) {}", link.name, snapshot::mac_text(&link.address), snapshot::state(link));
            for address in snapshot.global_addresses(link.index) {
                text += &format!(" {address}");
            }
            text
        };
        let links: Vec<String> =
            snapshot.links.iter().filter(|link| self.is_relevant(link, snapshot)).map(describe).collect();
        if links.is_empty() { "it has no NIC".to_owned() } else { links.join(", ") }
    }
}
