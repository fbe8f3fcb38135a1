//! node-lifecycle-controller: sets the conditions of unresponsive nodes to Unknown, and taints nodes by condition.

mod plan;
mod pulse;
mod zones;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::meta;
use client::resource::{LEASES, NODES, PODS};
use client::{Client, Patch};
use controller::{Action, Change, Controller, Error, Informer, WorkQueue, ignore_not_found};
use daemon::backoff::Backoff;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tracing::warn;

use crate::context::Context;
use crate::events::Events;
use crate::handlers;
use crate::index::{self, Key};
use crate::pods;

use zones::{Eviction, Zones};

const WORKERS: usize = 4;
/// A kubelet gives up the renewal of its Lease after this time.
const SLOW: Duration = Duration::from_secs(10);
/// While no Lease is written, a request that takes this long has met the end of an outage.
const SLOW_IN_SILENCE: Duration = Duration::from_secs(1);
const OUTAGE_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(5));
const NODE_LEASE_NAMESPACE: &str = "kube-node-lease";

struct Reconciler {
    client: Client,
    /// The value of `--node-monitor-grace-period`.
    grace: Duration,
    events: Events,
    nodes: Informer,
    pods: Informer,
    /// The time of each node's last heartbeat by the local clock, which makes clock skew irrelevant.
    last_heartbeat: Mutex<HashMap<String, Instant>>,
    /// The resource version of each node's Lease at its last heartbeat.
    lease_versions: Mutex<HashMap<String, String>>,
    /// The last time at which the API server failed us. It will have failed the nodes too, so their grace starts anew.
    outage: Mutex<Option<Instant>>,
    pulse: Mutex<pulse::Pulse>,
    /// Unresponsive nodes whose pods have been marked not ready.
    marked: Mutex<HashSet<String>>,
    zones: Mutex<Zones>,
}

pub async fn run(context: Context) {
    let leases = context.informers.get(LEASES);
    let reconciler = Arc::new(Reconciler {
        nodes: context.informers.get(NODES),
        pods: context.informers.get(PODS),
        client: context.client,
        grace: context.node_monitor_grace_period,
        events: context.events,
        last_heartbeat: Mutex::default(),
        lease_versions: Mutex::default(),
        outage: Mutex::default(),
        pulse: Mutex::new(pulse::Pulse::new(context.node_monitor_grace_period, Instant::now())),
        marked: Mutex::default(),
        zones: Mutex::default(),
    });
    for informer in [&leases, &reconciler.nodes, &reconciler.pods] {
        informer.synced().await;
    }
    // Zone health must include all nodes before the first sync.
    for node in reconciler.nodes.list() {
        reconciler.zones.lock().observe(meta::name(&node), Some(&node));
    }
    let queue = WorkQueue::new();
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&reconciler.nodes, move |change| {
        let name = meta::name(change.object()).to_owned();
        if let Some((reason, text)) = plan::registration_event(&change) {
            let message = format!("Node {name} event: {text} Controller");
            this.events.record(change.object(), "Normal", reason, message);
        }
        if plan::is_heartbeat(&change) {
            this.last_heartbeat.lock().insert(name.clone(), Instant::now());
        }
        let node = match &change {
            Change::Applied { new, .. } => Some(&**new),
            Change::Deleted(_) => None,
        };
        let not_ready = this.zones.lock().observe(&name, node);
        not_ready.into_iter().for_each(|node| to.add(node));
        to.add(name);
    });
    let this = Arc::clone(&reconciler);
    let to = queue.clone();
    handlers::on_change(&leases, move |change| {
        if this.pulse.lock().beat(Instant::now()) {
            this.note_outage();
        }
        if let Change::Applied { new, .. } = &change
            && meta::namespace(new) == NODE_LEASE_NAMESPACE
        {
            // Within its grace a node has a timer, which finds the new heartbeat. A failed sync has only its backoff.
            let (name, shortest) = (meta::name(new).to_owned(), this.grace.min(plan::STARTUP_GRACE_PERIOD));
            let is_recent = this.last_heartbeat.lock().get(&name).is_some_and(|at| at.elapsed() < shortest / 2);
            this.observe_lease(new);
            if !is_recent || to.num_requeues(&name) > 0 {
                to.add(name);
            }
        }
    });
    Controller::with_queue("node_lifecycle_controller", queue)
        .workers(WORKERS)
        .run(|name| sync(&reconciler, name))
        .await;
}

async fn sync(reconciler: &Reconciler, name: String) -> Result<Action, Error> {
    let Some(mut node) = reconciler.nodes.get("", &name) else {
        reconciler.last_heartbeat.lock().remove(&name);
        reconciler.lease_versions.lock().remove(&name);
        reconciler.marked.lock().remove(&name);
        return Ok(Action::AwaitChange);
    };
    let silence = reconciler.last_heartbeat.lock().entry(name.clone()).or_insert_with(Instant::now).elapsed();
    let silence = reconciler.outage.lock().map_or(silence, |at| at.elapsed().min(silence));
    let left = plan::grace(&node, reconciler.grace).saturating_sub(silence);
    let now = Timestamp::now();
    if left.is_zero()
        && let Some(conditions) = plan::unknown_conditions(&node, now)
    {
        // The silence may be that of our own watch, and evicting a healthy node's pods costs more than one request.
        let asked = Instant::now();
        match reconciler.read_lease(&name).await {
            Ok(lease) if reconciler.observe_lease(&lease) => return Ok(Action::Requeue(Duration::ZERO)),
            _ if reconciler.outage.lock().is_some_and(|at| at >= asked) => return Ok(Action::Requeue(Duration::ZERO)),
            // The role that an older API server of upstream gives us has no access to Leases.
            Err(error) if error.status().is_none_or(|status| ![403, 404].contains(&status.code)) => {
                return Err(error.into());
            }
            _ => {}
        }
        warn!(node = %name, seconds = silence.as_secs(), "no heartbeat from node within the grace period");
        let patch = Patch::Strategic(json!({"status": {"conditions": conditions}}));
        let patched = reconciler.noting_outage(reconciler.client.patch(NODES, None, &name, Some("status"), &patch));
        match ignore_not_found(patched.await)? {
            Some(patched) => node = Arc::new(patched),
            None => return Ok(Action::AwaitChange),
        }
        reconciler.events.record(&node, "Normal", "NodeNotReady", format!("Node {name} status is now: NodeNotReady"));
    }
    let eviction = match plan::eviction_taint_state(&node) {
        None => Eviction::Now,
        Some(tainted) => reconciler.zones.lock().try_evict(&node, tainted, Instant::now()),
    };
    if let Some(taints) = plan::taints(&node, eviction, now) {
        // The patch replaces the whole list, so the resource version must guard concurrent changes.
        let metadata = json!({"resourceVersion": meta::resource_version(&node)});
        let patch = Patch::Merge(json!({"metadata": metadata, "spec": {"taints": taints}}));
        ignore_not_found(reconciler.client.patch(NODES, None, &name, None, &patch).await)?;
    }
    let is_unknown = meta::condition(&node, "Ready").is_some_and(|ready| ready["status"] == "Unknown");
    if !is_unknown {
        reconciler.marked.lock().remove(&name);
    } else if !reconciler.marked.lock().contains(&name) {
        reconciler.mark_pods_not_ready(&name, now).await?;
        reconciler.marked.lock().insert(name);
    }
    let deadline = (!left.is_zero()).then_some(left);
    let later = match eviction {
        Eviction::Later(wait) => Some(wait),
        Eviction::Now | Eviction::Never => None,
    };
    Ok([deadline, later].into_iter().flatten().min().map_or(Action::AwaitChange, Action::Requeue))
}

fn is_outage(error: &client::Error) -> bool {
    error.status().is_none_or(|status| status.code >= 500)
}

impl Reconciler {
    /// Reads a node's Lease from the server. It waits an outage out, so that the grace begins at its end.
    async fn read_lease(&self, name: &str) -> Result<Value, client::Error> {
        let mut retry = OUTAGE_RETRY;
        loop {
            match self.noting_outage(self.client.get(LEASES, Some(NODE_LEASE_NAMESPACE), name)).await {
                Err(error) if is_outage(&error) => tokio::time::sleep(retry.next_delay()).await,
                outcome => return outcome,
            }
        }
    }

    /// Notes an outage if a request is slow, or fails through the fault of the server.
    async fn noting_outage(
        &self,
        request: impl Future<Output = Result<Value, client::Error>>,
    ) -> Result<Value, client::Error> {
        let asked = Instant::now();
        let outcome = request.await;
        let slow = if self.pulse.lock().has_stopped(Instant::now()) { SLOW_IN_SILENCE } else { SLOW };
        if outcome.as_ref().is_err_and(is_outage) || asked.elapsed() > slow {
            self.note_outage();
        }
        outcome
    }

    fn note_outage(&self) {
        warn!("the API server was unavailable: the grace period of all nodes starts anew");
        *self.outage.lock() = Some(Instant::now());
    }

    /// Records a heartbeat if the Lease has changed, and tells whether it has.
    fn observe_lease(&self, lease: &Value) -> bool {
        let (name, version) = (meta::name(lease), meta::resource_version(lease));
        let is_new = self.lease_versions.lock().insert(name.to_owned(), version.to_owned()).as_deref() != Some(version);
        if is_new {
            self.last_heartbeat.lock().insert(name.to_owned(), Instant::now());
        }
        is_new
    }

    /// Marks the pods of an unresponsive node not ready, so that Services stop routing to them.
    async fn mark_pods_not_ready(&self, node: &str, now: Timestamp) -> Result<(), Error> {
        for pod in index::find(&self.pods, Key::Node(node)).filter(|pod| pods::is_ready(pod)) {
            let condition =
                json!({"type": "Ready", "status": "False", "lastTransitionTime": apimachinery::time::rfc3339(now)});
            let patch =
                Patch::Strategic(json!({"metadata": {"uid": meta::uid(&pod)}, "status": {"conditions": [condition]}}));
            let namespace = Some(meta::namespace(&pod));
            ignore_not_found(self.client.patch(PODS, namespace, meta::name(&pod), Some("status"), &patch).await)?;
            self.events.record(&pod, "Warning", "NodeNotReady", "Node is not ready".to_owned());
        }
        Ok(())
    }
}
