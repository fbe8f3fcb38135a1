//! Reads Machines and pools, and carries out a plan.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::meta;
use client::resource::{NODES, PODS};
use client::{Client, Error, EventQueue, EventRecorder, ListParams, Patch};
use controller::{CachedObject, Informer, InformerParams};
use daemon::task;
use futures_util::{StreamExt as _, stream};
use scheduler_framework::objects::{Meta, PodObject};
use scheduler_framework::pod::Pod;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::kinds::{CachedMachine, Drainability, Pool};
use super::plan::{PendingPod, ScaleUpStatus, Snapshot, Write};
use crate::fleet::kinds::{MACHINES, POOLS};

const CACHE_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENT_WRITES: usize = 16;
/// A disruption budget tells nobody whose turn it is, so a refused eviction is simply repeated.
const EVICTION_INTERVAL: Duration = Duration::from_secs(5);

pub struct Api {
    client: Client,
    pub machines: Informer,
    pub pools: Informer,
    recorder: EventRecorder,
    events: EventQueue,
    /// A task for each node. Webhooks can make evictions slow, so no pass waits for them.
    drains: HashMap<Arc<str>, JoinSet<()>>,
}

impl Api {
    pub async fn start(client: &Client) -> Self {
        let params = InformerParams { compact: true, ..InformerParams::default() };
        let [machines, pools] = [MACHINES, POOLS].map(|it| Informer::start(client.clone(), it, params.clone()));
        tokio::join!(machines.synced(), pools.synced());
        let recorder = EventRecorder::new(client.clone(), "cluster-autoscaler", None);
        Self { client: client.clone(), machines, pools, recorder, events: EventQueue::start(), drains: HashMap::new() }
    }

    pub fn read(&self) -> Snapshot {
        let mut machines: Vec<Arc<CachedMachine>> =
            self.machines.cached_in("").iter().map(CachedObject::typed).collect();
        machines.sort_by(|a, b| a.name().cmp(b.name()));
        let mut pools: Vec<Arc<Pool>> = self.pools.cached_in("").iter().map(CachedObject::typed).collect();
        pools.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        Snapshot { machines, pools, now: Instant::now(), time: jiff::Timestamp::now() }
    }

    /// Returns true if all succeeded.
    pub async fn write(&self, writes: Vec<Write>) -> bool {
        let attempt = |write: Write| async move {
            let outcome = self.write_one(&write).await;
            if let Some(error) = outcome.as_ref().err().filter(|it| !it.is_conflict() && !it.is_not_found()) {
                warn!(machine = write.member.name(), %error, "the autoscaler failed to write");
                self.events.note(
                    &self.recorder,
                    &reference(&write.member),
                    "Warning",
                    "FailedUpdate",
                    error.to_string(),
                );
            }
            outcome.unwrap_or(false)
        };
        let outcomes: Vec<bool> = stream::iter(writes).map(attempt).buffer_unordered(CONCURRENT_WRITES).collect().await;
        !outcomes.contains(&false)
    }

    async fn write_one(&self, write: &Write) -> Result<bool, Error> {
        let (name, version) = (write.member.name(), &write.member.machine.metadata.version);
        let mut objects = vec![reference(&write.member)];
        if let Some(patch) = &write.node {
            objects.push(self.client.patch(NODES, None, name, None, &Patch::Merge(patch.clone())).await?);
        }
        let Some(status) = &write.status else { return Ok(true) };
        if write.must_be_empty && !self.is_empty(name).await? {
            return Ok(false);
        }
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "status": status}));
        self.client.patch(MACHINES, None, name, Some("status"), &patch).await?;
        if let Some((kind, why)) = &write.event {
            info!(machine = name, reason = why.name, "{}", why.message);
            objects.iter().for_each(|it| self.events.note(&self.recorder, it, kind, why.name, why.message.clone()));
        }
        // The next pass must count this machine, or it might wake another.
        let mut changes = self.machines.subscribe_from_now();
        let is_stale = || self.machines.get("", name).is_some_and(|it| meta::resource_version(&it) == version);
        let _ = timeout(CACHE_TIMEOUT, async { while is_stale() && changes.recv().await.is_some() {} }).await;
        Ok(true)
    }

    /// Asks the API server, since the watch of pods may lag.
    async fn is_empty(&self, node: &str) -> Result<bool, Error> {
        let field_selector = format!("spec.nodeName={node},status.phase!=Succeeded,status.phase!=Failed");
        let pods = self.client.list(PODS, None, &ListParams { field_selector, ..ListParams::default() }).await?;
        Ok(pods.items.iter().all(|pod| {
            let metadata = Meta::deserialize(&pod["metadata"]).unwrap_or_default();
            matches!(Drainability::from(&PodObject { metadata, ..PodObject::default() }), Drainability::Daemon(_))
        }))
    }

    /// Goes on with these drains, and ends all others.
    pub fn evict(&mut self, evictions: HashMap<Arc<str>, Vec<Arc<Pod>>>) {
        self.drains.retain(|node, task| evictions.contains_key(node) && task.try_join_next().is_none());
        for (node, pods) in evictions {
            let drain = self.drains.entry(node).or_default();
            if drain.is_empty() {
                drain.spawn(task::finite("drain", evict(self.client.clone(), self.recorder.clone(), pods)));
            }
        }
    }

    pub fn tell(&self, notice: &PendingPod) {
        let refusal = |why: &str| ("NotTriggerScaleUp", format!("pod didn't trigger scale-up: {why}"));
        let (reason, message) = match &notice.outlook {
            ScaleUpStatus::Wakes(machine) => ("TriggeredScaleUp", format!("pod triggered scale-up: Machine {machine}")),
            ScaleUpStatus::Fits => refusal("it fits on a running node"),
            ScaleUpStatus::Waits(why) => refusal(why),
        };
        self.events.note(&self.recorder, &notice.pod.reference(), "Normal", reason, message);
    }
}

fn reference(member: &CachedMachine) -> Value {
    let metadata = json!({"name": member.name(), "uid": member.machine.metadata.uid});
    json!({"apiVersion": MACHINES.api_version(), "kind": MACHINES.kind, "metadata": metadata})
}

async fn evict(client: Client, recorder: EventRecorder, mut pods: Vec<Arc<Pod>>) {
    let events = EventQueue::start();
    loop {
        for pod in std::mem::take(&mut pods) {
            let eviction = json!({
                "apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name},
                "deleteOptions": {"preconditions": {"uid": pod.uid}},
            });
            let note = |kind, reason, message| events.note(&recorder, &pod.reference(), kind, reason, message);
            match client.create_sub(PODS, Some(&pod.spec.namespace), &pod.name, "eviction", &eviction).await {
                Ok(_) => note("Normal", "ScaleDown", "deleting pod for node scale down".to_owned()),
                Err(error) if error.is_not_found() || error.is_conflict() => {}
                Err(error) => {
                    note("Warning", "ScaleDownFailed", format!("failed to delete pod for ScaleDown: {error}"));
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
