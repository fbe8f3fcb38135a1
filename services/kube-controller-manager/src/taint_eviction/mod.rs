//! taint-eviction-controller: evicts pods that do not tolerate their node's NoExecute taints, or whose toleration has
//! expired.

mod plan;

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::{meta, tree};
use client::resource::{NODES, PODS};
use client::{Client, DeleteParams, Patch};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::context::Context;
use crate::events::Events;
use crate::handlers;
use crate::index::{self, Key};
use crate::{clock, pods};

const WORKERS: usize = 8;

struct Reconciler {
    client: Client,
    events: Events,
    nodes: Informer,
    pods: Informer,
    /// Scheduled eviction times by pod UID. Each is fixed when the pod is first seen with a taint, and cancelled if the
    /// taint is removed.
    scheduled: Mutex<HashMap<String, Timestamp>>,
}

pub async fn run(context: Context) {
    let reconciler = Arc::new(Reconciler {
        nodes: context.informers.get(NODES),
        pods: context.informers.get(PODS),
        client: context.client,
        events: context.events,
        scheduled: Mutex::default(),
    });
    reconciler.nodes.synced().await;
    reconciler.pods.synced().await;
    let queue = WorkQueue::new();
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_later_change(&reconciler.pods, move |change| match &change {
        Change::Deleted(pod) => {
            this.scheduled.lock().remove(meta::uid(pod));
        }
        Change::Applied { old, new } => {
            let placed = |pod: &Value| (pod["spec"]["nodeName"].clone(), pod["spec"]["tolerations"].clone());
            if old.as_ref().is_none_or(|old| placed(old) != placed(new)) {
                to.add(meta::key(new));
            }
        }
    });
    // This finds the earlier pods of tainted nodes, so it must come second.
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.nodes, move |change| {
        let Change::Applied { old, new } = &change else { return };
        let before = old.as_ref().map(|old| plan::no_execute_taints(old)).unwrap_or_default();
        if plan::no_execute_taints(new) != before {
            index::find(&this.pods, Key::Node(meta::name(new))).for_each(|pod| to.add(meta::key(&pod)));
        }
    });
    Controller::with_queue("noexec_taint_pod", queue).workers(WORKERS).run(|key| sync(&reconciler, key)).await;
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(pod) = reconciler.pods.get(namespace, name) else { return Ok(Action::AwaitChange) };
    if meta::deletion_timestamp(&pod).is_some() || pods::is_finished(&pod) {
        return Ok(Action::AwaitChange);
    }
    let node = reconciler.nodes.get("", tree::str_at(&pod, &["spec", "nodeName"]));
    let taints = node.as_ref().map(|node| plan::no_execute_taints(node)).unwrap_or_default();
    let now = Timestamp::now();
    let uid = meta::uid(&pod).to_owned();
    let Some(min_toleration_seconds) =
        plan::min_toleration_seconds(&taints, tree::items(&pod, &["spec", "tolerations"]))
    else {
        if reconciler.scheduled.lock().remove(&uid).is_some() {
            let message = format!("Cancelling deletion of Pod {key}");
            reconciler.events.record(&pod, "Normal", "TaintManagerEviction", message);
        }
        return Ok(Action::AwaitChange);
    };
    let due = *reconciler.scheduled.lock().entry(uid).or_insert_with(|| clock::plus(now, min_toleration_seconds));
    let left = clock::until(now, due);
    if min_toleration_seconds > 0 && !left.is_zero() {
        return Ok(Action::Requeue(left));
    }
    reconciler.events.record(&pod, "Normal", "TaintManagerEviction", format!("Marking for deletion Pod {key}"));
    let detail = "Taint manager: deleting due to NoExecute taint";
    evict(&reconciler.client, &pod, pods::disruption_target(&pod, "DeletionByTaintManager", detail, now)).await?;
    Ok(Action::AwaitChange)
}

/// Gives a pod its DisruptionTarget condition and deletes it.
pub async fn evict(client: &Client, pod: &Value, condition: Value) -> Result<(), Error> {
    let namespace = meta::namespace(pod);
    let name = meta::name(pod);
    let patch = Patch::Strategic(json!({"metadata": {"uid": meta::uid(pod)}, "status": {"conditions": [condition]}}));
    ignore_not_found(client.patch(PODS, Some(namespace), name, Some("status"), &patch).await)?;
    let preconditions = DeleteParams { uid: Some(meta::uid(pod).to_owned()), ..DeleteParams::default() };
    ignore_not_found(client.delete(PODS, Some(namespace), name, &preconditions).await)?;
    Ok(())
}
