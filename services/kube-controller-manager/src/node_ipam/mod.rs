//! node-ipam-controller: allocates a pod CIDR to every node from `--cluster-cidr`.

mod plan;

use std::collections::HashMap;

use apimachinery::{meta, tree};
use client::resource::NODES;
use client::{Patch, WorkQueue};
use parking_lot::Mutex;
use serde_json::json;
use tracing::info;

use crate::context::Context;
use crate::error::Error;
use crate::worker::{self, Next};

/// Runs the controller, or idles if allocation is disabled.
pub async fn run(context: Context) {
    if context.cluster_cidrs.is_empty() {
        info!("pod CIDR allocation is disabled: it requires --allocate-node-cidrs and --cluster-cidr");
        return context.shutdown.wait().await;
    }
    let nodes = context.informers.get(NODES);
    nodes.synced().await;
    let queue = WorkQueue::new();
    let to = queue.clone();
    worker::on_change(&nodes, move |change| to.add(meta::name(change.object()).to_owned()));
    // Allocations that may not be cached yet. A single worker serializes allocation.
    let allocated: Mutex<HashMap<String, Vec<String>>> = Mutex::default();
    let sync = async |name: String| -> Result<Next, Error> {
        let Some(node) = nodes.get("", &name) else {
            allocated.lock().remove(&name);
            return Ok(Next::Done);
        };
        if !tree::items(&node, &["spec", "podCIDRs"]).is_empty() {
            return Ok(Next::Done);
        }
        let taken: Vec<String> = {
            let allocated = allocated.lock();
            let others = allocated.iter().filter(|(other, _)| **other != name).flat_map(|(_, ranges)| ranges.clone());
            nodes.list().iter().flat_map(|n| plan::ranges_of(n)).chain(others).collect()
        };
        let Some(ranges) = plan::choose(&context.cluster_cidrs, &taken) else {
            let message = format!("Node {name} status is now: CIDRNotAvailable");
            context.events.record(&node, "Normal", "CIDRNotAvailable", message);
            return Err(Error::Object(format!("node {name}: --cluster-cidr is exhausted")));
        };
        allocated.lock().insert(name.clone(), ranges.clone());
        // The resource version prevents two controller managers from both allocating to this node.
        let version = meta::resource_version(&node);
        let patch =
            json!({"metadata": {"resourceVersion": version}, "spec": {"podCIDR": ranges[0], "podCIDRs": ranges}});
        context.client.patch(NODES, None, &name, None, &Patch::Strategic(patch)).await?;
        info!(node = %name, cidrs = ?ranges, "allocated pod CIDRs");
        Ok(Next::Done)
    };
    worker::run("node-ipam", queue, 1, sync).await;
}
