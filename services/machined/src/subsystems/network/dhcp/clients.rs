//! The set of running DHCP clients.

use daemon::task;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use super::{Binding, Change, DhcpLink, socket};

/// One DHCP client for each [`DhcpLink`], which is a link and an IP version. Dropping this value stops all clients,
/// without releasing their leases.
pub(crate) struct Clients {
    tasks: JoinSet<()>,
    running: Vec<(DhcpLink, AbortHandle)>,
    sender: mpsc::UnboundedSender<Change>,
    changes: mpsc::UnboundedReceiver<Change>,
}

impl Clients {
    pub(crate) fn new() -> Self {
        let (sender, changes) = mpsc::unbounded_channel();
        Self { tasks: JoinSet::new(), running: Vec::new(), sender, changes }
    }

    /// Starts and stops clients, so that exactly the `links` have one. A new client resumes its lease from `bindings`.
    pub(crate) fn run_only(&mut self, links: &[DhcpLink], bindings: &[Binding]) {
        // Reap the tasks that were aborted earlier.
        while self.tasks.try_join_next().is_some() {}
        for (_, task) in self.running.extract_if(.., |(link, _)| !links.contains(link)) {
            task.abort();
        }
        for link in links {
            if self.running.iter().all(|(running, _)| running != link) {
                let held = bindings.iter().find(|binding| binding.link == *link).cloned();
                let task = self
                    .tasks
                    .spawn(task::lasting("DHCP client", socket::run(link.clone(), held, self.sender.clone())));
                self.running.push((link.clone(), task));
            }
        }
    }

    /// Waits until a client has acquired, renewed or lost a lease.
    pub(crate) async fn changed(&mut self) -> Change {
        match self.changes.recv().await {
            Some(change) => change,
            // This cannot happen, because `self.sender` keeps the channel open.
            None => std::future::pending().await,
        }
    }
}
