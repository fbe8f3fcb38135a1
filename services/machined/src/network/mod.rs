//! The machine's network: links, addresses, routes, host name, resolver files.
//!
//! A background task owns the applied state and tracks DHCP leases. [`Network::wait_for_address`] waits for an address.

mod apply;
pub(crate) mod dhcp;
mod resolver;

use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use machine_config::{Interface, Machine as MachineConfig};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::credentials::Node;
use crate::machine::Paths;
use apply::Applied;
use dhcp::socket::Change;

/// The desired network configuration; empty in maintenance mode.
#[derive(Debug, Clone, Default)]
pub(crate) struct Desired {
    pub(crate) hostname: Option<String>,
    pub(crate) nameservers: Vec<IpAddr>,
    pub(crate) interfaces: Vec<Interface>,
    pub(crate) node_ip: Option<IpAddr>,
}

impl Desired {
    pub(crate) fn from_config(machine: &MachineConfig) -> Self {
        Self {
            hostname: machine.hostname.clone(),
            nameservers: machine.nameservers.clone(),
            interfaces: machine.interfaces.clone(),
            node_ip: machine.kubelet.node_ip,
        }
    }
}

/// The current network state, from which the host name and resolver files are derived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Observed {
    /// Addresses with their interface indexes, static ones first.
    addresses: Vec<(u32, IpNet)>,
    nameservers: Vec<IpAddr>,
    hostname: Option<String>,
}

/// The running network. Dropping it stops the DHCP clients but keeps the addresses.
#[derive(Debug)]
pub(crate) struct Network {
    wanted: Desired,
    fallback_name: String,
    observed: watch::Receiver<Observed>,
    handle: netlink::Handle,
    task: JoinHandle<()>,
}

impl Drop for Network {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Network {
    /// Applies the static configuration and starts the DHCP clients. The fallback host name is derived from
    /// `machine_id`.
    pub(crate) async fn bring_up(paths: &Paths, wanted: Desired, machine_id: &str) -> Result<Self, netlink::Error> {
        let fallback_name = format!("corten-{}", machine_id.get(..8).unwrap_or("node"));
        let handle = netlink::Handle::new()?;
        if let Some(loopback) = handle.link_by_name("lo").await? {
            handle.set_up(loopback.index).await?;
        }
        let (sender, observed) = watch::channel(Observed::default());
        let (changes, receiver) = mpsc::unbounded_channel();
        let applied = Applied::new(handle.clone(), &wanted.interfaces, changes).await?;
        let follow = LeaseTask {
            paths: paths.clone(),
            wanted: wanted.clone(),
            fallback_name: fallback_name.clone(),
            applied,
            sender,
        };
        let task = tokio::spawn(follow.run(receiver));
        Ok(Self { wanted, fallback_name, observed, handle, task })
    }

    /// Removes the addresses, so that another configuration starts from a clean state.
    pub(crate) async fn take_down(self) {
        self.task.abort();
        let addresses = self.observed.borrow().addresses.clone();
        for (interface, address) in addresses {
            if let Err(error) = self.handle.delete_address(interface, address).await {
                tracing::warn!("{error}");
            }
        }
    }

    /// Waits for an address, then returns the machine's name and addresses.
    pub(crate) async fn wait_for_address(&mut self) -> Node {
        loop {
            if let Some(node) = node(&self.wanted, &self.observed.borrow_and_update(), &self.fallback_name) {
                return node;
            }
            match tokio::time::timeout(Duration::from_secs(30), self.observed.changed()).await {
                Ok(Ok(())) => {}
                // The background task never exits. If it did, the boot report would show the missing stage.
                Ok(Err(_)) => std::future::pending().await,
                Err(_) => tracing::warn!(
                    "the machine still has no address: no interface has a static one and no DHCP server has answered"
                ),
            }
        }
    }
}

/// Selects the machine's name and addresses; `None` while it has no address. Pure.
fn node(wanted: &Desired, observed: &Observed, fallback_name: &str) -> Option<Node> {
    let addresses: Vec<IpAddr> = observed.addresses.iter().map(|(_, net)| net.addr()).collect();
    let ip = wanted
        .node_ip
        .or_else(|| addresses.iter().copied().find(IpAddr::is_ipv4))
        .or_else(|| addresses.first().copied())?;
    let mut addresses = addresses;
    if !addresses.contains(&ip) {
        addresses.insert(0, ip);
    }
    Some(Node { hostname: hostname(wanted, observed, fallback_name), ip, addresses })
}

fn hostname(wanted: &Desired, observed: &Observed, fallback_name: &str) -> String {
    wanted.hostname.clone().or_else(|| observed.hostname.clone()).unwrap_or_else(|| fallback_name.to_owned())
}

/// The task that applies DHCP leases and keeps the host name and resolver files up to date.
struct LeaseTask {
    paths: Paths,
    wanted: Desired,
    fallback_name: String,
    applied: Applied,
    sender: watch::Sender<Observed>,
}

impl LeaseTask {
    async fn run(mut self, mut changes: mpsc::UnboundedReceiver<Change>) {
        self.publish();
        while let Some(change) = changes.recv().await {
            if let Err(error) = self.applied.lease(&change).await {
                tracing::error!("{error}");
            }
            self.publish();
        }
        // No DHCP client is running. Keep the task, and with it the netlink handle, alive.
        std::future::pending::<()>().await;
    }

    fn publish(&self) {
        let observed = self.applied.observed();
        let name = hostname(&self.wanted, &observed, &self.fallback_name);
        if let Err(error) = nix::unistd::sethostname(&name) {
            tracing::warn!("host name {name}: {error}");
        }
        let address = node(&self.wanted, &observed, &self.fallback_name).map(|n| n.ip);
        if let Err(error) = crate::files::write_all(
            &self.paths,
            &resolver::files(&self.wanted.nameservers, &observed.nameservers, &name, address),
        ) {
            tracing::error!("{error}");
        }
        self.sender.send_if_modified(|old| {
            let changed = *old != observed;
            *old = observed;
            changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::{Desired, Observed, node};

    #[test]
    fn node_ip_defaults_to_first_ipv4_address() {
        let observed = Observed {
            addresses: vec![(2, "fd00::5/64".parse().unwrap()), (3, "10.0.2.15/24".parse().unwrap())],
            ..Observed::default()
        };
        let found = node(&Desired::default(), &observed, "corten-1").unwrap();
        assert_eq!(
            (found.ip.to_string().as_str(), found.hostname.as_str(), found.addresses.len()),
            ("10.0.2.15", "corten-1", 2)
        );
        let wanted =
            Desired { node_ip: Some("192.0.2.1".parse().unwrap()), hostname: Some("n1".into()), ..Desired::default() };
        let found = node(&wanted, &observed, "corten-1").unwrap();
        assert_eq!(
            (found.ip.to_string().as_str(), found.hostname.as_str(), found.addresses.len()),
            ("192.0.2.1", "n1", 3)
        );
        assert_eq!(node(&Desired::default(), &Observed::default(), "x"), None);
    }
}
