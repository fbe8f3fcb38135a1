//! Keeps the MAC addresses of the machine's NICs in an annotation on its Node, and arms these NICs for Wake-on-LAN.
//!
//! metal-controller-manager uses the annotation to verify that a Machine object and its BMC belong to this Node, and
//! sends its Wake-on-LAN packets to these addresses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::resource::NODES;
use client::{Client, Patch};
use controller::{Action, Controller, Informer};
use daemon::Failure;
use daemon::backoff::Backoff;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::watch;

use super::Running;
use super::condition::KUBECONFIG;
use crate::host::blocking::NETWORK;
use crate::identity::node_metadata::NodeMetadata;
use crate::machine::Machine;
use crate::subsystems::network::snapshot::{Nic, Snapshot};

pub(crate) const ANNOTATION: &str = "corten.dev/macs";
/// The drivers of the USB link between a host and its BMC. Many servers of one model share that link's MAC address, so
/// the address identifies nothing.
pub(crate) const BMC_LINKS: [&str; 4] = ["cdc_eem", "cdc_ether", "cdc_ncm", "rndis_host"];

const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// Maintains the annotation while `cluster.machines` is enabled.
pub(crate) async fn run(machine: Arc<Machine>, mut running: watch::Receiver<Arc<Running>>) {
    let mut backoff = RETRY;
    loop {
        let current = running.borrow_and_update().clone();
        // `annotate` returns only if it cannot start, and is then retried after a delay.
        let work = async {
            if let Err(error) = annotate(&machine, &current.node.hostname).await {
                tracing::warn!("cannot report the MAC addresses: {error}");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };
        tokio::select! {
            changed = running.changed() => if changed.is_err() { return },
            () = work, if current.config.cluster.machines_enabled => {}
        }
    }
}

/// Keeps the annotation on the Node, also when the Node is deleted and registered again.
async fn annotate(machine: &Machine, name: &str) -> Result<(), client::Error> {
    let api = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG))?;
    let nodes = NodeMetadata::informer(&api.with_watch_proxy(), name);
    let controller = Controller::for_objects("mac-addresses", &nodes).backoff(RETRY);
    let reconciler = Reconciler { machine, name, api, nodes: &nodes, armed: Mutex::default() };
    controller.run(|_| reconciler.reconcile()).await;
    Ok(())
}

struct Reconciler<'a> {
    machine: &'a Machine,
    /// The name of this machine's Node.
    name: &'a str,
    api: Client,
    nodes: &'a Informer<NodeMetadata>,
    /// The MAC addresses for which Wake-on-LAN was last armed, in the form of the annotation.
    armed: Mutex<String>,
}

impl Reconciler<'_> {
    async fn reconcile(&self) -> Result<Action, controller::Error> {
        let read = async { Snapshot::read(&netlink::Handle::new()?, &self.machine.paths).await };
        let snapshot = read.await.map_err(Failure::from)?;
        let macs = list(snapshot.nics.values());
        let is_armed = *self.armed.lock() == macs;
        if !is_armed {
            NETWORK.run(move || arm_wake_on_lan(&snapshot)).await;
            self.armed.lock().clone_from(&macs);
        }
        if self.nodes.get("", self.name).is_some_and(|node| node.metadata.annotation(ANNOTATION) != Some(&macs)) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: macs}}}));
            self.api.patch(NODES, None, self.name, None, &patch).await?;
        }
        Ok(Action::AwaitChange)
    }
}

/// Enables Wake-on-LAN, since many drivers disable it by default, whatever the firmware's setting is. This call blocks
/// the thread.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn arm_wake_on_lan(snapshot: &Snapshot) {
    for link in snapshot.links.iter().filter(|link| snapshot.nics.get(&link.index).is_some_and(is_physical_nic)) {
        match linux::ethtool::arm_wake_on_lan(&link.name) {
            Ok(true) => tracing::info!("{} is armed for Wake-on-LAN", link.name),
            Ok(false) => tracing::info!("{} has no Wake-on-LAN", link.name),
            Err(error) => tracing::warn!("cannot arm Wake-on-LAN: {error}"),
        }
    }
}

fn is_physical_nic(nic: &Nic) -> bool {
    !nic.is_virtual_function && !BMC_LINKS.contains(&nic.driver.as_str())
}

/// Formats the annotation's value: the sorted MAC addresses, separated by commas.
fn list<'a>(nics: impl Iterator<Item = &'a Nic>) -> String {
    let physical = nics.filter(|nic| is_physical_nic(nic));
    let macs: BTreeSet<&str> = physical.map(|nic| nic.hardware_address.as_str()).collect();
    Vec::from_iter(macs).join(",")
}
