//! Lets nodes pull container images from each other. No pull depends on this module: whatever the peers cannot supply,
//! containerd fetches from the registry.
//!
//! Each node keeps an `inventory` of its images, and announces it to the `trackers` on the control-plane machines. The
//! kubelet hands its pulls to this module through `socket`. A `pull` waits for its turn, and then goes to containerd,
//! which resolves the name at the registry and asks the local registry for each blob. That route locates the blob's
//! holders and starts a `download`, which a holder answers in `upload`.
//!
//! While a registry is down, `outage` imports a whole image from a peer instead. It needs a *grant*, the hash of
//! credentials with which a node has pulled the image before (see `grants`).

mod download;
mod grants;
mod inventory;
mod outage;
mod pull;
mod socket;
mod trackers;
mod upload;

use std::net::IpAddr;
use std::sync::Arc;

use machine_config::Role;
use tokio::sync::watch;

use crate::config::Running;
use crate::machine::Machine;
pub(super) use download::{download_blob, locate};
pub(super) use pull::pull;
pub(crate) use upload::upload;

/// Takes part in the exchange for as long as the configuration says so.
pub(crate) async fn run(machine: Arc<Machine>, mut running: watch::Receiver<Arc<Running>>) {
    // Returns the address to announce, if peers are enabled.
    let address =
        |running: &Running| running.config.machine.settings.registries.peers_enabled.then_some(running.node.ip);
    let latest = running.clone();
    loop {
        let current = address(&running.borrow_and_update());
        let changed = async {
            loop {
                let new = running.borrow_and_update().clone();
                machine.peers.config.send_replace(address(&new).map(|_| new.config.clone()));
                if address(&new) != current {
                    return;
                }
                if running.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        tokio::select! {
            () = take_part(&machine, &latest, current) => {}
            () = changed => {}
        }
    }
}

async fn take_part(machine: &Arc<Machine>, running: &watch::Receiver<Arc<Running>>, address: Option<IpAddr>) {
    let Some(address) = address else {
        socket::remove(machine);
        return std::future::pending().await;
    };
    let control_planes = || {
        let running = running.borrow().clone();
        let mut hosts = running.peers(machine);
        hosts.extend((running.config.role != Role::Worker).then(|| "127.0.0.1".to_owned()));
        hosts
    };
    tokio::join!(
        inventory::follow(machine),
        trackers::follow(machine, control_planes, address),
        socket::serve(machine)
    );
}
