//! Shuts a worker down when its Node says so. metal-controller-manager has no access to the machine API, and a server
//! that only has Wake-on-LAN has no power button to press.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::meta;
use client::resource::NODES;
use client::{Client, Patch};
use controller::{Informer, InformerParams};
use daemon::Outcome;
use daemon::backoff::Backoff;
use init_api::Request;
use machine_config::Role;
use serde_json::json;
use tokio::sync::watch;

use super::Running;
use super::condition::KUBECONFIG;
use crate::machine::Machine;

/// Its value is the ID of the boot that is to end.
const ANNOTATION: &str = "metal.corten.dev/shutdown";

pub(crate) async fn run(machine: Arc<Machine>, mut running: watch::Receiver<Arc<Running>>) {
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
    loop {
        let current = running.borrow_and_update().clone();
        let work = async {
            if let Err(error) = follow(&machine, &current.node.hostname).await {
                tracing::warn!("cannot follow {ANNOTATION}: {error}");
            }
            tokio::time::sleep(backoff.next_delay()).await;
        };
        tokio::select! {
            changed = running.changed() => if changed.is_err() { return },
            () = work, if current.config.cluster.machines_enabled && current.config.role == Role::Worker => {}
        }
    }
}

async fn follow(machine: &Machine, name: &str) -> Outcome {
    // Not that of the Node's status, which names the previous boot until the kubelet has reported.
    let boot_id = std::fs::read_to_string(machine.paths.at("/proc/sys/kernel/random/boot_id"))?;
    let api = Client::from_kubeconfig(&machine.paths.at(KUBECONFIG))?;
    let params =
        InformerParams { field_selector: format!("metadata.name={name}"), compact: true, ..InformerParams::default() };
    let own = Informer::start(api.with_watch_proxy(), NODES, params);
    let mut changes = own.subscribe();
    // In namespaces, all boots have the host's ID.
    let mut may_be_stale = !machine.owns_kernel;
    while changes.recv().await.is_some() {
        let Some(node) = own.get("", name) else { continue };
        if meta::annotation(&node, ANNOTATION) != Some(boot_id.trim()) {
            may_be_stale = false;
        } else if may_be_stale {
            // If it is meant for this boot, the controller sets it again.
            let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: null}}}));
            api.patch(NODES, None, name, None, &patch).await?;
        } else {
            machine.console_info(&format!("the Node has the annotation {ANNOTATION}; shutting down"));
            machine.init.call(Request::Shutdown).await?;
            return std::future::pending().await;
        }
    }
    Ok(())
}
