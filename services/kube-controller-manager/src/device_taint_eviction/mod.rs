//! device-taint-eviction-controller: evicts the pods of a ResourceClaim that does not tolerate a NoExecute taint of one
//! of its devices, or whose toleration has expired (KEP-5055). Taints come from ResourceSlices and DeviceTaintRules,
//! whose status tells how far their eviction has come.

mod plan;
mod rule_status;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use apimachinery::{meta, tree};
use client::resource::PODS;
use client::{Client, Patch};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::context::Context;
use crate::events::Events;
use crate::handlers;
use crate::index::{self, Key};
use crate::resource::{DEVICETAINTRULES, RESOURCECLAIMS, RESOURCESLICES};
use crate::{clock, devices, pods, taint_eviction};

/// Changes are coalesced for this long, since the status of a rule takes a look at all that it selects.
const STATUS_DELAY: Duration = Duration::from_secs(1);
const EVENT_REASON: &str = "DeviceTaintManagerEviction";

struct Reconciler {
    client: Client,
    events: Events,
    pods: Informer,
    claims: Informer,
    slices: Informer,
    rules: Informer,
    /// Keys of pods, and names of rules.
    queue: WorkQueue<String>,
    /// Names of the rules that are about to be enqueued.
    coalescing: Mutex<HashSet<String>>,
    /// UIDs of the rules, with the numbers of pods that they have evicted.
    evicted: Mutex<HashMap<String, usize>>,
    /// UIDs of the evicted pods that still exist.
    counted: Mutex<HashSet<String>>,
    /// Eviction times by pod UID. They are never postponed, because a driver that omits `timeAdded` gets a new one with
    /// each update of its slice.
    scheduled: Mutex<HashMap<String, Timestamp>>,
}

pub async fn run(context: Context) {
    let workers = usize::from(context.concurrent.concurrent_device_taint_eviction_syncs);
    let reconciler = Arc::new(Reconciler {
        pods: context.informers.get(PODS),
        claims: context.informers.get(RESOURCECLAIMS),
        slices: context.informers.get(RESOURCESLICES),
        rules: context.informers.get(DEVICETAINTRULES),
        queue: WorkQueue::new(),
        coalescing: Mutex::default(),
        evicted: Mutex::default(),
        counted: Mutex::default(),
        client: context.client,
        events: context.events,
        scheduled: Mutex::default(),
    });
    // The rules are not awaited: an older API server has none, and each is acted on when it arrives.
    for informer in [&reconciler.pods, &reconciler.claims, &reconciler.slices] {
        informer.synced().await;
    }
    let queue = reconciler.queue.clone();
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.slices, move |change| {
        let was_evicting = matches!(&change, Change::Applied { old: Some(old), .. } if plan::is_evicting(old));
        if was_evicting || plan::is_evicting(change.object()) {
            let affected = index::find(&this.claims, Key::of_slice(change.object()));
            affected.for_each(|claim| enqueue_consumers(&to, &claim));
        }
    });
    let this = Arc::clone(&reconciler);
    handlers::on_change(&reconciler.rules, move |change| this.rule_changed(&change));
    let this = Arc::clone(&reconciler);
    handlers::on_change(&reconciler.claims, move |change| {
        enqueue_consumers(&this.queue, change.object());
        this.enqueue_evicting_rules(std::slice::from_ref(change.object()));
        if let Change::Applied { old: Some(old), .. } = change {
            this.enqueue_evicting_rules(&[old]);
        }
    });
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.pods, move |change| match &change {
        Change::Deleted(pod) => {
            this.scheduled.lock().remove(meta::uid(pod));
            this.counted.lock().remove(meta::uid(pod));
        }
        Change::Applied { new, .. } => {
            if devices::claims_of(new).next().is_some() {
                to.add(meta::key(new));
                this.enqueue_evicting_rules(&this.reserved_for(new));
            }
        }
    });
    Controller::with_queue("device-taint-eviction-controller", queue)
        .workers(workers)
        .run(|key| sync(&reconciler, key))
        .await;
}

fn enqueue_consumers(queue: &WorkQueue<String>, claim: &Value) {
    for consumer in plan::consumers(claim) {
        queue.add(format!("{}/{}", meta::namespace(claim), tree::str_at(consumer, &["name"])));
    }
}

/// Iterates over the slices or claims with devices of the driver and pool that a rule selects.
fn in_reach(informer: &Informer, rule: &Value) -> impl Iterator<Item = Arc<Value>> + use<> {
    Key::of_rule(rule).map(|key| index::find(informer, key)).into_iter().flatten()
}

fn is_evictable(pod: &Value) -> bool {
    !pods::is_terminating(pod) && !pods::is_finished(pod) && !tree::str_at(pod, &["spec", "nodeName"]).is_empty()
}

impl Reconciler {
    fn rule_changed(&self, change: &Change) {
        let rule = change.object();
        let old = match change {
            Change::Applied { old, .. } => old.as_ref(),
            Change::Deleted(_) => {
                self.evicted.lock().remove(meta::uid(rule));
                None
            }
        };
        // Also after a write of the status, with which the last sync may not have compared yet.
        self.enqueue_rule(rule);
        if old.is_some_and(|old| old["spec"] == rule["spec"] && meta::uid(old) == meta::uid(rule)) {
            return;
        }
        for rule in old.into_iter().chain([rule]).filter(|rule| plan::is_evicting_rule(rule)) {
            in_reach(&self.claims, rule).for_each(|claim| enqueue_consumers(&self.queue, &claim));
        }
    }

    fn reserved_for(&self, pod: &Value) -> Vec<Arc<Value>> {
        let claims = devices::claims_of(pod).filter_map(|claim| self.claims.get(meta::namespace(pod), claim));
        claims.filter(|claim| plan::consumers(claim).any(|user| user["uid"] == meta::uid(pod))).collect()
    }

    /// Returns the evicting rules that may select a device of these claims.
    fn evicting_rules(&self, claims: &[Arc<Value>]) -> Vec<Arc<Value>> {
        let keys: BTreeSet<_> = claims.iter().flat_map(|claim| Key::of_allocation(claim)).collect();
        let rules = keys.into_iter().flat_map(|key| index::find(&self.rules, key));
        rules.filter(|rule| plan::is_evicting_rule(rule)).collect()
    }

    fn enqueue_evicting_rules(&self, claims: &[Arc<Value>]) {
        self.evicting_rules(claims).iter().for_each(|rule| self.enqueue_rule(rule));
    }

    fn enqueue_rule(&self, rule: &Value) {
        if self.coalescing.lock().insert(meta::name(rule).to_owned()) {
            self.queue.add_after(meta::name(rule).to_owned(), STATUS_DELAY);
        }
    }

    async fn write_rule_status(&self, name: &str) -> Result<Action, Error> {
        self.coalescing.lock().remove(name);
        let Some(rule) = self.rules.get("", name) else { return Ok(Action::AwaitChange) };
        let is_running = |namespace: &str, consumer: &Value| {
            let pod = self.pods.get(namespace, tree::str_at(consumer, &["name"]));
            pod.is_some_and(|pod| consumer["uid"] == meta::uid(&pod) && is_evictable(&pod))
        };
        let now = Timestamp::now();
        let slices: Vec<_> = in_reach(&self.slices, &rule).collect();
        let mut counts = rule_status::count(&rule, &slices, in_reach(&self.claims, &rule), is_running, now);
        counts.evicted = self.evicted.lock().get(meta::uid(&rule)).copied().unwrap_or(0);
        if let Some(condition) = rule_status::condition(&rule, &counts, now) {
            let patch = json!({"metadata": {"uid": meta::uid(&rule)}, "status": {"conditions": [condition]}});
            let patch = Patch::Strategic(patch);
            ignore_not_found(self.client.patch(DEVICETAINTRULES, None, name, Some("status"), &patch).await)?;
        }
        Ok(Action::AwaitChange)
    }
}

async fn sync(reconciler: &Reconciler, key: String) -> Result<Action, Error> {
    let (namespace, name) = meta::split_key(&key);
    if namespace.is_empty() {
        return reconciler.write_rule_status(name).await;
    }
    let Some(pod) = reconciler.pods.get(namespace, name).filter(|pod| is_evictable(pod)) else {
        return Ok(Action::AwaitChange);
    };
    let uid = meta::uid(&pod);
    let now = Timestamp::now();
    let reserved = reconciler.reserved_for(&pod);
    let pools: BTreeSet<_> = reserved.iter().flat_map(|claim| devices::results(claim)).map(Key::of_device).collect();
    let slices: Vec<_> = pools.into_iter().flat_map(|pool| index::find(&reconciler.slices, pool)).collect();
    let by_rule = |rule: Arc<Value>| {
        let due = reserved.iter().filter_map(|claim| plan::eviction_time_by_rule(claim, &rule, now)).min()?;
        Some((meta::uid(&rule).to_owned(), due))
    };
    let by_rules: Vec<_> = reconciler.evicting_rules(&reserved).into_iter().filter_map(by_rule).collect();
    let by_slices = reserved.iter().filter_map(|claim| plan::eviction_time(claim, &slices, now));
    let Some(due) = by_slices.chain(by_rules.iter().map(|(_, due)| *due)).min() else {
        if reconciler.scheduled.lock().remove(uid).is_some() {
            reconciler.events.record(&pod, "Normal", EVENT_REASON, "Cancelling deletion".to_owned());
        }
        return Ok(Action::AwaitChange);
    };
    let due = *reconciler.scheduled.lock().entry(uid.to_owned()).and_modify(|at| *at = due.min(*at)).or_insert(due);
    if due > now {
        return Ok(Action::Requeue(clock::until(now, due)));
    }
    reconciler.events.record(&pod, "Normal", EVENT_REASON, "Marking for deletion".to_owned());
    let detail = "Device Taint manager: deleting due to NoExecute taint";
    let condition = pods::disruption_target(&pod, "DeletionByDeviceTaintManager", detail, now);
    // A stale cache can bring the pod here again before its deletion shows. It counts once.
    let is_new = reconciler.counted.lock().insert(uid.to_owned());
    let evicted = taint_eviction::evict(&reconciler.client, &pod, condition).await;
    evicted.inspect_err(|_| drop(reconciler.counted.lock().take(uid)))?;
    if is_new {
        for (rule, _) in by_rules {
            *reconciler.evicted.lock().entry(rule).or_default() += 1;
        }
    }
    reconciler.enqueue_evicting_rules(&reserved);
    Ok(Action::AwaitChange)
}
