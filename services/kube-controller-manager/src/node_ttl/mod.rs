//! ttl-controller: annotates each node with the seconds for which its kubelet may cache ConfigMaps and Secrets. The TTL
//! grows with the size of the cluster.

mod plan;

use std::sync::Arc;

use apimachinery::meta;
use client::Patch;
use client::resource::NODES;
use controller::{Action, Change, Controller, Error, WorkQueue, ignore_not_found};
use parking_lot::Mutex;
use serde_json::json;

use crate::context::Context;
use crate::handlers;

const ANNOTATION: &str = "node.alpha.kubernetes.io/ttl";

pub async fn run(context: Context) {
    let nodes = context.informers.get(NODES);
    nodes.synced().await;
    let queue = WorkQueue::new();
    let step = Arc::new(Mutex::new(plan::Step::default()));
    let all = nodes.clone();
    let to = queue.clone();
    let now = Arc::clone(&step);
    handlers::on_change(&nodes, move |change| {
        if now.lock().follow(all.count()) {
            all.list().iter().for_each(|node| to.add(meta::name(node).to_owned()));
        }
        if matches!(change, Change::Applied { .. }) {
            to.add(meta::name(change.object()).to_owned());
        }
    });
    let sync = async |name: String| -> Result<Action, Error> {
        let Some(node) = nodes.get("", &name) else { return Ok(Action::AwaitChange) };
        let seconds = step.lock().seconds().to_string();
        if meta::annotation(&node, ANNOTATION) != Some(seconds.as_str()) {
            let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: seconds}}}));
            ignore_not_found(context.client.patch(NODES, None, &name, None, &patch).await)?;
        }
        Ok(Action::AwaitChange)
    };
    Controller::with_queue("ttlcontroller", queue).run(sync).await;
}
