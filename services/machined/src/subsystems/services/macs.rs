//! The Node's annotation with its MAC addresses, by which metal-controller-manager checks its Machine and its BMC.
//! It also sends Wake-on-LAN to them, so their cards are armed for that.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::resource::NODES;
use client::{Client, Patch};
use controller::{Informer, InformerParams};
use daemon::backoff::Backoff;
use serde_json::json;
use tokio::sync::watch;

use super::Running;
use super::condition::KUBECONFIG;
use crate::host::blocking::NETWORK;
use crate::machine::Machine;
use crate::subsystems::network::snapshot::{Card, Snapshot};

pub(crate) const ANNOTATION: &str = "corten.dev/macs";
/// Drivers of the USB link from a host to its BMC, whose address is the same in whole series of servers.
pub(crate) const BMC_LINKS: [&str; 4] = ["cdc_eem", "cdc_ether", "cdc_ncm", "rndis_host"];

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    Links(#[from] netlink::Error),
}

pub(crate) async fn run(machine: Arc<Machine>, mut running: watch::Receiver<Arc<Running>>) {
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
    loop {
        let current = running.borrow_and_update().clone();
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

/// Keeps the annotation on the Node, even if that is registered again.
async fn annotate(machine: &Machine, name: &str) -> Result<(), Error> {
    let api = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG))?;
    let params =
        InformerParams { field_selector: format!("metadata.name={name}"), compact: true, ..InformerParams::default() };
    let own = Informer::start(api.with_watch_proxy(), NODES, params);
    let mut changes = own.subscribe();
    let mut known = String::new();
    while changes.recv().await.is_some() {
        let snapshot = Snapshot::read(&netlink::Handle::new()?, &machine.paths).await?;
        let macs = list(snapshot.cards.values());
        if macs != known {
            NETWORK.run(move || arm_wake_on_lan(&snapshot)).await;
            known.clone_from(&macs);
        }
        if own.get("", name).is_some_and(|node| apimachinery::meta::annotation(&node, ANNOTATION) != Some(&macs)) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: macs}}}));
            api.patch(NODES, None, name, None, &patch).await?;
        }
    }
    Ok(())
}

/// Many drivers start with it off, whatever the firmware says.
#[expect(clippy::disallowed_methods, reason = "runs on a blocking thread")]
fn arm_wake_on_lan(snapshot: &Snapshot) {
    for link in snapshot.links.iter().filter(|link| snapshot.cards.get(&link.index).is_some_and(is_own)) {
        match linux::ethtool::arm_wake_on_lan(&link.name) {
            Ok(true) => tracing::info!("{} is armed for Wake-on-LAN", link.name),
            Ok(false) => tracing::info!("{} has no Wake-on-LAN", link.name),
            Err(error) => tracing::warn!("cannot arm Wake-on-LAN: {error}"),
        }
    }
}

fn is_own(card: &Card) -> bool {
    !card.is_virtual_function && !BMC_LINKS.contains(&card.driver.as_str())
}

fn list<'a>(cards: impl Iterator<Item = &'a Card>) -> String {
    let own = cards.filter(|card| is_own(card));
    Vec::from_iter(own.map(|card| card.hardware_address.as_str()).collect::<BTreeSet<_>>()).join(",")
}
