//! Sets the control-plane role label that `kubectl get nodes` shows. NodeRestriction forbids the kubelet to set it, so
//! each control plane machine labels its own Node, whether or not it is the leader.

use apimachinery::meta;
use client::{Client, Patch, resource};
use controller::{Change, Informer, InformerParams};
use serde_json::json;
use tracing::{info, warn};

pub const LABEL: &str = "node-role.kubernetes.io/control-plane";

/// Keeps the label on the named Node, even if the Node is registered again.
pub async fn run(client: &Client, name: &str) {
    let this_one = InformerParams { field_selector: format!("metadata.name={name}"), ..InformerParams::default() };
    let own = Informer::start(client.clone(), resource::NODES, this_one);
    let mut changes = own.subscribe();
    while let Some(change) = changes.recv().await {
        let Change::Applied { new: node, .. } = change else { continue };
        if node["metadata"]["labels"].get(LABEL).is_some() {
            continue;
        }
        let patch = Patch::Merge(json!({"metadata": {"uid": meta::uid(&node), "labels": {LABEL: ""}}}));
        match client.patch(resource::NODES, None, name, None, &patch).await {
            Ok(_) => info!(node = name, "set the control-plane role label"),
            // The kubelet's next status update triggers a retry.
            Err(error) => warn!(node = name, %error, "failed to set the control-plane role label"),
        }
    }
}
