//! The autoscaler's access to the Kubernetes API: its caches of Machines and MachinePools, the patches that a plan asks
//! for, and the eviction of pods. A *pass* is one run of the planner over the whole cluster.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api_types::Object as _;
use client::resource::{NODES, PODS};
use client::{Client, Error, ListParams, Patch};
use controller::{Api, Informer};
use daemon::task;
use futures_util::{StreamExt as _, stream};
use scheduler_framework::objects::{Meta, PodObject};
use scheduler_framework::pod::Pod;
use serde::Deserialize as _;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::kinds::{CachedMachine, Drainability, Pool};
use super::plan::{PendingPod, ScaleUpStatus, Snapshot, Write};
use crate::fleet::reason::{Event, Events};
use crate::fleet::wall_clock;

/// The longest wait for a write to appear in the cache.
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_WRITES: usize = 16;
/// Nothing signals that a PodDisruptionBudget would now allow a particular eviction, so a rejected eviction is retried
/// at this interval.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5);
/// While the autoscaler has no work, it waits this long after a Machine has changed, so that it checks many changes at
/// once.
const IDLE_BATCH_TIME: Duration = Duration::from_secs(1);

pub struct AutoscalerApi {
    client: Client,
    pub machines: Informer<CachedMachine>,
    pub pools: Informer<Pool>,
    pub events: Events,
}

impl AutoscalerApi {
    /// Starts the informers, and waits until they are synced.
    pub async fn start(client: &Client) -> Self {
        let machines = Informer::<CachedMachine>::builder(client).start();
        let pools = Informer::<Pool>::builder(client).start();
        tokio::join!(machines.synced(), pools.synced());
        Self { client: client.clone(), machines, pools, events: Events::start(client, "cluster-autoscaler") }
    }

    pub fn snapshot(&self) -> Snapshot {
        let mut machines = self.machines.list();
        machines.sort_by(|a, b| a.name().cmp(b.name()));
        let mut pools = self.pools.list();
        pools.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        Snapshot { machines, pools, now: Instant::now().into_std(), time: wall_clock() }
    }

    /// Waits until [`Snapshot::has_work`] is true.
    pub async fn wait_for_work(&self) {
        let mut machines = self.machines.subscribe_from_now();
        let mut pools = self.pools.subscribe_from_now();
        while !self.snapshot().has_work() {
            tokio::select! {
                _ = machines.recv() => sleep(IDLE_BATCH_TIME).await,
                _ = pools.recv() => {}
            }
            // The next snapshot covers all queued changes, so their notifications are discarded.
            while machines.try_recv().is_ok() {}
        }
    }

    /// Carries out the writes of a plan. Returns true if all of them have succeeded.
    pub async fn write_all(&self, writes: Vec<Write>) -> bool {
        let attempts = stream::iter(writes).map(|write| self.write_and_report(write));
        let outcomes: Vec<bool> = attempts.buffer_unordered(CONCURRENT_WRITES).collect().await;
        !outcomes.contains(&false)
    }

    async fn write_and_report(&self, write: Write) -> bool {
        match self.write(&write).await {
            Ok(is_written) => is_written,
            // The object has changed or is gone, so the plan was outdated. That is normal and needs no warning.
            Err(error) if error.is_conflict() || error.is_not_found() => false,
            Err(error) => {
                warn!(machine = write.machine.name(), %error, "the autoscaler failed to write");
                self.events.send(&write.machine.identity(), Event::warning("FailedUpdate", error.to_string()));
                false
            }
        }
    }

    /// Patches the Node and then the Machine's status. Each step is skipped if `write` has no patch for it.
    ///
    /// Returns false if the status was not written because the Node has turned out to have pods.
    async fn write(&self, write: &Write) -> Result<bool, Error> {
        let machine = write.machine.as_ref();
        let name = machine.name();
        let mut event_subjects = vec![machine.identity()];
        if let Some(patch) = &write.node_patch {
            event_subjects.push(self.client.patch(NODES, None, name, None, &Patch::Merge(patch.clone())).await?);
        }
        let Some(status) = &write.status_patch else { return Ok(true) };
        if write.requires_empty_node && !self.has_only_daemon_pods(name).await? {
            return Ok(false);
        }
        Api::<CachedMachine>::new(&self.client).patch_status(machine, status.clone()).await?;
        if let Some(event) = &write.event {
            info!(machine = name, reason = event.reason.name, "{}", event.reason.message);
            for subject in &event_subjects {
                self.events.send(subject, event.clone());
            }
        }
        // Wait for the cache to show the new status. For example, if the next pass did not see that this Machine is
        // waking, it might wake a second Machine for the same pods.
        let old_version = &machine.metadata().resource_version;
        let has_changed = |cached: Option<&CachedMachine>| {
            cached.is_none_or(|cached| cached.metadata().resource_version != *old_version)
        };
        let _ = timeout(CACHE_TIMEOUT, self.machines.wait_for("", name, has_changed)).await;
        Ok(true)
    }

    /// Returns true if only DaemonSet pods and static pods run on a Node. It asks the API server, because the watch of
    /// pods may lag.
    async fn has_only_daemon_pods(&self, node: &str) -> Result<bool, Error> {
        let field_selector = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
        let pods = self.client.list(PODS, None, &ListParams { field_selector, ..ListParams::default() }).await?;
        Ok(pods.items.iter().all(|pod| {
            let metadata = Meta::deserialize(&pod["metadata"]).unwrap_or_default();
            matches!(Drainability::from(&PodObject { metadata, ..PodObject::default() }), Drainability::Daemon(_))
        }))
    }

    /// Tells the owner of a pending pod whether a Machine is woken for it, with the same Event texts as upstream's
    /// autoscaler.
    pub fn send_pod_event(&self, pending: &PendingPod) {
        let not_triggered =
            |detail: &str| Event::normal("NotTriggerScaleUp", format!("pod didn't trigger scale-up: {detail}"));
        let event = match &pending.status {
            ScaleUpStatus::Triggered(machine) => {
                Event::normal("TriggeredScaleUp", format!("pod triggered scale-up: Machine {machine}"))
            }
            ScaleUpStatus::FitsRunningNode => not_triggered("it fits on a running node"),
            ScaleUpStatus::NotTriggered(detail) => not_triggered(detail),
        };
        self.events.send(&pending.pod.reference(), event);
    }
}

/// The background tasks that evict pods. Admission webhooks can make evictions slow, so no pass waits for them.
pub struct Drains {
    client: Client,
    events: Events,
    /// At most one task for each node, by the node's name. Dropping a `JoinSet` aborts its task.
    tasks: HashMap<Arc<str>, JoinSet<()>>,
}

impl Drains {
    pub fn new(client: &Client, events: &Events) -> Self {
        Drains { client: client.clone(), events: events.clone(), tasks: HashMap::new() }
    }

    /// Starts a task for each node in `evictions` that has no running task, and aborts the tasks of all other nodes.
    pub fn update(&mut self, evictions: HashMap<Arc<str>, Vec<Arc<Pod>>>) {
        // Keep only the tasks that are still needed and still running. The loop below replaces a finished task if its
        // node still has pods to evict.
        self.tasks.retain(|node, task| evictions.contains_key(node) && task.try_join_next().is_none());
        for (node, pods) in evictions {
            let drain = self.tasks.entry(node).or_default();
            if drain.is_empty() {
                drain.spawn(task::finite("drain", evict(self.client.clone(), self.events.with_own_queue(), pods)));
            }
        }
    }
}

/// Evicts the pods, and repeats each eviction until it has been accepted or its pod is gone.
async fn evict(client: Client, events: Events, mut pods: Vec<Arc<Pod>>) {
    loop {
        for pod in std::mem::take(&mut pods) {
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name},
                "deleteOptions": {"preconditions": {"uid": pod.uid}},
            });
            match client.create_sub(PODS, Some(&pod.spec.namespace), &pod.name, "eviction", &eviction).await {
                Ok(_) => events.send(&pod.reference(), Event::normal("ScaleDown", "deleting pod for node scale down")),
                // A conflict means that the UID differs, so the original pod is gone.
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                Err(error) => {
                    let message = format!("failed to delete pod for ScaleDown: {error}");
                    events.send(&pod.reference(), Event::warning("ScaleDownFailed", message));
                    pods.push(pod);
                }
            }
        }
        if pods.is_empty() {
            return;
        }
        sleep(EVICTION_INTERVAL).await;
    }
}
