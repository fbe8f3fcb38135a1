//! The machine's network: links, addresses, routes, host name and resolver files.
//!
//! A task converges on the configuration whenever that changes, a link or address does, or a DHCP server answers.
//! `snapshot.rs` observes the kernel, `select.rs` and `plan/` decide, and `apply.rs` acts. Nothing is removed unless
//! `record.rs` lists it as ours, so whatever other services and pods configure stays.

mod apply;
mod dhcp;
#[cfg(test)]
mod fixtures;
mod identity;
mod plan;
mod problem;
mod record;
mod resolver;
mod select;
pub(crate) mod snapshot;
mod task;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use crate::credentials::Node;
use crate::machine::Machine;
use problem::Problem;
pub(crate) use task::Status;
use task::{Reconfigure, Task};

/// Interval of the warning that the machine has no address.
const REMINDER: Duration = Duration::from_secs(30);

/// The desired network configuration; empty in maintenance mode.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Desired {
    network: machine_config::network::Network,
    node_ip: Option<IpAddr>,
}

impl Desired {
    pub(crate) fn from_config(machine: &machine_config::Machine) -> Self {
        Self { network: machine.network.clone(), node_ip: machine.kubelet.node_ips.first().copied() }
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    /// Everything else is in effect, and these items are tried again when links change.
    #[error("{}", .0.iter().map(Problem::to_string).collect::<Vec<_>>().join("; "))]
    Incomplete(Vec<Problem>),
    #[error("the network task has stopped")]
    Stopped,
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
    /// Applies as much of `desired` as it can, logs the rest and starts the DHCP clients. Takes over from an earlier
    /// `Network`, even of another process. The fallback host name is derived from `machine_id`.
    pub(crate) async fn bring_up(machine: &Machine, desired: Desired, machine_id: &str) -> Result<Self, Error> {
        let fallback_name = format!("corten-{}", machine_id.get(..8).unwrap_or("node"));
        let (task, status) = Task::start(machine, desired, fallback_name).await?;
        let (requests, received) = mpsc::channel(1);
        Ok(Self { requests, status, task: tokio::spawn(task.run(received)) })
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

    /// Waits for an address, then returns the machine's name and addresses.
    pub(crate) async fn wait_for_address(&mut self) -> Node {
        loop {
            if let Some(node) = self.status.borrow_and_update().node.clone() {
                return node;
            }
            match tokio::time::timeout(REMINDER, self.status.changed()).await {
                Ok(Ok(())) => {}
                // The task never exits. If it did, the boot report would show the missing stage.
                Ok(Err(_)) => std::future::pending().await,
                Err(_) => tracing::warn!("the machine still has no address: {}", self.status.borrow().links),
            }
        }
    }
}
