//! node-ipam-controller: allocates a pod CIDR to every node from `--cluster-cidr`.

mod plan;

use std::sync::Arc;

use apimachinery::{meta, tree};
use client::Patch;
use client::resource::NODES;
use controller::{Action, Change, Controller, Error, WorkQueue};
use parking_lot::Mutex;
use serde_json::json;
use tracing::info;

use self::plan::Allocations;
use crate::context::Context;
use crate::handlers;

/// Runs the controller, or idles if allocation is disabled.
pub async fn run(context: Context) {
    if context.cluster_cidrs.is_empty() {
        info!("pod CIDR allocation is disabled: it requires --allocate-node-cidrs and --cluster-cidr");
        return context.shutdown.wait().await;
    }
    let nodes = context.informers.get(NODES);
    nodes.synced().await;
    let allocations = Arc::new(Mutex::new(Allocations::default()));
    let queue = WorkQueue::new();
    {
        // Locked first, so that the deletion of a listed node is handled after the list.
        let (mut initial, shared, to) = (allocations.lock(), Arc::clone(&allocations), queue.clone());
        handlers::on_change(&nodes, move |change| match &change {
            Change::Deleted(node) => shared.lock().release(node),
            Change::Applied { new, .. } if shared.lock().occupy(new) => {}
            Change::Applied { new, .. } => to.add(meta::name(new).to_owned()),
        });
        nodes.iter().for_each(|node| _ = initial.occupy(&node));
    }
    let sync = async |name: String| -> Result<Action, Error> {
        // Read under the lock, so that the node's deletion is handled after the allocation.
        let (node, ranges) = {
            let mut allocations = allocations.lock();
            let node = nodes.get("", &name).filter(|node| tree::items(node, &["spec", "podCIDRs"]).is_empty());
            let Some(node) = node else { return Ok(Action::AwaitChange) };
            let ranges = allocations.allocate(&context.cluster_cidrs, &node);
            (node, ranges)
        };
        let Some(ranges) = ranges else {
            let message = format!("Node {name} status is now: CIDRNotAvailable");
            context.events.record(&node, "Normal", "CIDRNotAvailable", message);
            return Err(Error::Object(format!("node {name}: --cluster-cidr is exhausted")));
        };
        // The resource version prevents two controller managers from both allocating to this node.
        let version = meta::resource_version(&node);
        let patch =
            json!({"metadata": {"resourceVersion": version}, "spec": {"podCIDR": ranges[0], "podCIDRs": ranges}});
        context.client.patch(NODES, None, &name, None, &Patch::Strategic(patch)).await?;
        info!(node = %name, cidrs = ?ranges, "allocated pod CIDRs");
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("node-ipam", queue).run(sync).await;
}
