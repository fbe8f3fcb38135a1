//! Sets the control-plane role label that `kubectl get nodes` shows. NodeRestriction forbids the kubelet to set it, so
//! each control plane machine labels its own Node, whether or not it is the leader.

use client::resource::NODES;
use client::{Client, Patch};
use controller::{Action, Controller, Error, Informer};
use serde_json::json;
use tracing::info;

use super::RETRY;
use super::node::Node;

pub const LABEL: &str = "node-role.kubernetes.io/control-plane";

/// Keeps the label on the named Node, even if the Node is registered again.
pub async fn run(client: &Client, name: &str) {
    let own_node = Informer::<Node>::builder(client).fields(format!("metadata.name={name}")).start();
    let controller = Controller::for_objects("control-plane-role", &own_node).backoff(RETRY);
    controller.run(|_| set_label(client, &own_node, name)).await;
}

async fn set_label(client: &Client, own_node: &Informer<Node>, name: &str) -> Result<Action, Error> {
    if let Some(node) = own_node.get("", name)
        && node.metadata.label(LABEL).is_none()
    {
        // The UID makes the patch fail if the Node has been replaced by another of the same name.
        let patch = Patch::Merge(json!({"metadata": {"uid": node.metadata.uid, "labels": {LABEL: ""}}}));
        client.patch(NODES, None, name, None, &patch).await?;
        info!(node = name, "set the control-plane role label");
    }
    Ok(Action::AwaitChange)
}
