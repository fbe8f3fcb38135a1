//! The node controller: sets each Node's provider ID. For kubelets with an external cloud provider, it also sets the
//! addresses and removes the uninitialized taint. [`role`] labels control plane Nodes, and [`runtimes`] those with
//! further runtime handlers.
//!
//! Corresponds to the cloud node controller in `k8s.io/cloud-provider`.

mod plan;
pub mod role;
mod runtimes;

use apimachinery::meta;
use client::{Client, Patch, resource};
use controller::{Informer, InformerParams};
use tracing::{info, warn};

/// Reconciles every Node at startup and on each change.
pub async fn run(client: &Client) {
    let nodes = Informer::start(client.clone(), resource::NODES, InformerParams::default());
    tokio::select! {
        () = initialize(client, &nodes) => {}
        () = runtimes::create_classes(client, &nodes) => {}
    }
}

async fn initialize(client: &Client, nodes: &Informer) {
    let mut changes = nodes.subscribe();
    while let Some(change) = changes.recv().await {
        let controller::Change::Applied { new: node, .. } = change else { continue };
        let labels = runtimes::label_patch(&node).map(|patch| (None, patch));
        for (subresource, patch) in plan::plan(&node).into_iter().chain(labels) {
            let name = meta::name(&node);
            match client.patch(resource::NODES, None, name, subresource, &Patch::Strategic(patch)).await {
                Ok(_) => info!(node = name, "initialized node"),
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                // The kubelet's next status update triggers a retry.
                Err(error) => warn!(node = name, %error, "failed to initialize node"),
            }
        }
    }
}
