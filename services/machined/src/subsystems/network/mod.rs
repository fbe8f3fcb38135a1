//! The machine's network: links, addresses, routes, host name and resolver files.
//!
//! A task reconciles the network whenever the configuration, a link or an address changes, or a DHCP server answers.
//! `snapshot.rs` observes the kernel, `select.rs` and `plan/` decide, and `apply.rs` acts. Only items that `record.rs`
//! lists as created by machined are ever removed, so whatever other services and pods configure stays.

mod apply;
mod dhcp;
pub(crate) mod ethtool;
pub(crate) mod events;
#[cfg(test)]
mod fixtures;
mod identity;
pub(crate) mod lldp;
pub(crate) mod names;
mod plan;
mod pod_nics;
mod problem;
mod record;
mod resolver;
mod review;
mod select;
pub(crate) mod snapshot;
mod task;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use machine_config::subnets::Observed;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use crate::identity::credentials::Node;
use crate::machine::Machine;
use identity::Family;
use problem::Problem;
pub(crate) use review::review;
pub(crate) use task::Status;
use task::{Reconfigure, Task};

/// Interval of the warning that the machine has no address.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// In a dual-stack cluster, the time to wait for an address of the second family once the first family has one. The
/// wait is limited, because nobody could correct the configuration of a machine that waited forever.
const SECOND_FAMILY_TIMEOUT: Duration = Duration::from_secs(20);

/// The desired network configuration; empty in maintenance mode.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Desired {
    network: machine_config::network::Network,
    node_ips: Vec<IpAddr>,
    /// The cluster's IP families, the primary one first.
    families: Vec<Family>,
    /// True if an empty list of interfaces means DHCP even on a machine that has an initial network.
    ignores_initial: bool,
}

impl Desired {
    pub(crate) fn from_config(config: &machine_config::Config) -> Self {
        Self {
            // BGP and the firewall are managed elsewhere, so a change to them must not count as a network change.
            network: machine_config::network::Network { bgp: None, firewall: None, ..config.machine.network.clone() },
            node_ips: config.machine.kubelet.node_ips.clone(),
            families: config.cluster.service_subnets.iter().map(|net| Family::of(net.addr())).collect(),
            ignores_initial: false,
        }
    }

    /// Returns these settings, to which the machine's initial network adds nothing.
    pub(crate) fn exactly(network: machine_config::network::Network) -> Self {
        Self { network, ignores_initial: true, ..Self::default() }
    }

    /// Fills in the initial network if no interfaces are configured. Its DNS settings then take the place of DHCP's.
    fn or_initial(&self, initial: &machine_config::network::Network) -> Self {
        let mut desired = self.clone();
        let network = &mut desired.network;
        if network.interfaces.is_empty() && !self.ignores_initial {
            network.interfaces.clone_from(&initial.interfaces);
            if network.nameservers.is_empty() {
                network.nameservers.clone_from(&initial.nameservers);
            }
            if network.search_domains.is_empty() {
                network.search_domains.clone_from(&initial.search_domains);
            }
        }
        desired
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// The listed items could not be applied, and are retried when a link changes. The rest of the configuration is in
    /// effect.
    #[error("{}", list(.0))]
    Incomplete(Vec<Problem>),
    #[error("machine.network.interfaces uses none of the machine's NICs; see `cortenctl links`: {0}")]
    Unreachable(String),
    #[error("machine.network.interfaces gives none of the machine's NICs an address: set dhcp or addresses")]
    NoAddress,
    #[error("the network task has stopped")]
    Stopped,
}

fn list(problems: &[Problem]) -> String {
    problems.iter().map(Problem::to_string).collect::<Vec<_>>().join("; ")
}

/// Returns the machine's present addresses, routes and name servers, without those of the pod network.
pub(crate) fn observed(machine: &Machine) -> Observed {
    let summary = machine.network.borrow();
    Observed::new(&summary.addresses, &summary.routes, &summary.resolvers)
}

/// The running network. Dropping it stops the DHCP clients but keeps the addresses.
#[derive(Debug)]
pub(crate) struct Network {
    requests: mpsc::Sender<Reconfigure>,
    status: watch::Receiver<Status>,
    task: JoinHandle<()>,
}

impl Drop for Network {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Network {
    /// Applies as much of `desired` as possible, logs what cannot be applied, and starts the DHCP clients. Takes over
    /// the links and leases of an earlier `Network`, even one from before a restart of machined. The fallback host name
    /// is derived from `machine_id`.
    pub(crate) async fn bring_up(machine: &Machine, desired: Desired, machine_id: &str) -> Result<Self, Error> {
        let fallback_name = format!("corten-{}", machine_id.get(..8).unwrap_or("node"));
        let (task, status) = Task::start(machine, desired, fallback_name).await?;
        let (requests, received) = mpsc::channel(1);
        Ok(Self { requests, status, task: tokio::spawn(daemon::task::lasting("network", task.run(received))) })
    }

    /// Converges on another configuration. Does not wait for carriers or leases.
    pub(crate) async fn reconfigure(&mut self, desired: Desired) -> Result<(), Error> {
        let (done, finished) = oneshot::channel();
        self.requests.send(Reconfigure { desired, done }).await.map_err(|_| Error::Stopped)?;
        let problems = finished.await.map_err(|_| Error::Stopped)?;
        if problems.is_empty() { Ok(()) } else { Err(Error::Incomplete(problems)) }
    }

    /// Stops managing the network. The next [`Network::bring_up`] keeps the links and leases that it still wants.
    pub(crate) async fn take_down(mut self) {
        self.task.abort();
        let _ = (&mut self.task).await;
    }

    pub(crate) fn status(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Waits for an address of each IP family, then returns the machine's name and addresses. The wait for the second
    /// family ends after [`SECOND_FAMILY_TIMEOUT`].
    pub(crate) async fn wait_for_address(&mut self) -> Node {
        let node = self.wait_for_primary_address().await;
        if !self.status.borrow().is_dual_stack {
            return node;
        }
        let is_complete = |status: &Status| status.node.is_some() && status.missing_family.is_none();
        let complete = async { self.status.wait_for(is_complete).await.ok()?.node.clone() };
        if let Ok(Some(dual_stack_node)) = tokio::time::timeout(SECOND_FAMILY_TIMEOUT, complete).await {
            return dual_stack_node;
        }
        tracing::warn!("the cluster is dual-stack, but this node has only the address {}", node.ip);
        node
    }

    async fn wait_for_primary_address(&mut self) -> Node {
        loop {
            if let Some(node) = self.status.borrow_and_update().node.clone() {
                return node;
            }
            match tokio::time::timeout(WARNING_INTERVAL, self.status.changed()).await {
                Ok(Ok(())) => {}
                // The task never exits. If it did, the boot report would show the missing stage.
                Ok(Err(_)) => std::future::pending().await,
                Err(_) => {
                    let status = self.status.borrow();
                    let family = if status.missing_family == Some(Family::Ipv6) { "IPv6 " } else { "" };
                    tracing::warn!("the machine still has no {family}address: {}", status.links);
                }
            }
        }
    }
}
