//! device-taint-eviction-controller: evicts the pods of a ResourceClaim that does not tolerate a NoExecute taint of one
//! of its devices, or whose toleration has expired (KEP-5055). Taints come from ResourceSlices only.

mod plan;

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::{meta, tree};
use client::resource::PODS;
use client::{Change, Client, Informer, WorkQueue};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;

use crate::context::Context;
use crate::error::Error;
use crate::events::Events;
use crate::resource::{RESOURCECLAIMS, RESOURCESLICES};
use crate::worker::{self, Next};
use crate::{clock, pods, resource_claim, taint_eviction};

const WORKERS: usize = 8;
const EVENT_REASON: &str = "DeviceTaintManagerEviction";

struct Controller {
    client: Client,
    events: Events,
    pods: Informer,
    claims: Informer,
    slices: Informer,
    /// Eviction times by pod UID. They are never postponed, because a driver that omits `timeAdded` gets a new one with
    /// each update of its slice.
    scheduled: Mutex<HashMap<String, Timestamp>>,
}

pub async fn run(context: Context) {
    let controller = Arc::new(Controller {
        pods: context.informers.get(PODS),
        claims: context.informers.get(RESOURCECLAIMS),
        slices: context.informers.get(RESOURCESLICES),
        client: context.client,
        events: context.events,
        scheduled: Mutex::default(),
    });
    for informer in [&controller.pods, &controller.claims, &controller.slices] {
        informer.synced().await;
    }
    let queue = WorkQueue::new();
    let this = Arc::clone(&controller);
    let to = queue.clone();
    worker::on_change(&controller.slices, move |change| {
        let was_evicting = matches!(&change, Change::Applied { old: Some(old), .. } if plan::is_evicting(old));
        if was_evicting || plan::is_evicting(change.object()) {
            let affected = this.claims.iter().filter(|claim| plan::uses_pool(claim, change.object()));
            affected.for_each(|claim| enqueue_consumers(&to, &claim));
        }
    });
    let to = queue.clone();
    worker::on_change(&controller.claims, move |change| enqueue_consumers(&to, change.object()));
    let this = Arc::clone(&controller);
    let to = queue.clone();
    worker::on_change(&controller.pods, move |change| match &change {
        Change::Deleted(pod) => {
            this.scheduled.lock().remove(meta::uid(pod));
        }
        Change::Applied { new, .. } => {
            if resource_claim::claims_of(new).next().is_some() {
                to.add(meta::key(new));
            }
        }
    });
    worker::run("device-taint-eviction-controller", queue, WORKERS, |key| sync(&controller, key)).await;
}

fn enqueue_consumers(queue: &WorkQueue<String>, claim: &Value) {
    for consumer in plan::consumers(claim) {
        queue.add(format!("{}/{}", meta::namespace(claim), tree::str_at(consumer, &["name"])));
    }
}

async fn sync(controller: &Controller, key: String) -> Result<Next, Error> {
    let (namespace, name) = meta::split_key(&key);
    let Some(pod) = controller.pods.get(namespace, name) else { return Ok(Next::Done) };
    if pods::is_terminating(&pod) || pods::is_finished(&pod) || tree::str_at(&pod, &["spec", "nodeName"]).is_empty() {
        return Ok(Next::Done);
    }
    let uid = meta::uid(&pod);
    let slices = controller.slices.list();
    let now = Timestamp::now();
    let claims = resource_claim::claims_of(&pod).filter_map(|claim| controller.claims.get(namespace, claim));
    let reserved = claims.filter(|claim| plan::consumers(claim).any(|consumer| consumer["uid"] == uid));
    let Some(due) = reserved.filter_map(|claim| plan::eviction_time(&claim, &slices, now)).min() else {
        if controller.scheduled.lock().remove(uid).is_some() {
            controller.events.record(&pod, "Normal", EVENT_REASON, "Cancelling deletion".to_owned());
        }
        return Ok(Next::Done);
    };
    let due = *controller.scheduled.lock().entry(uid.to_owned()).and_modify(|at| *at = due.min(*at)).or_insert(due);
    if due > now {
        return Ok(Next::After(clock::until(now, due)));
    }
    controller.events.record(&pod, "Normal", EVENT_REASON, "Marking for deletion".to_owned());
    let detail = "Device Taint manager: deleting due to NoExecute taint";
    let condition = pods::disruption_target(&pod, "DeletionByDeviceTaintManager", detail, now);
    taint_eviction::evict(&controller.client, &pod, condition).await?;
    Ok(Next::Done)
}
