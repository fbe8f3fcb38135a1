//! The caches that the plan reads, and the writes that it asks for.

use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::field_mask::{FieldMask, METADATA};
use apimachinery::{meta, time, tree};
use client::resource::{NODES, SECRETS};
use client::{Client, DeleteParams, Error, EventQueue, EventRecorder, Patch, Resource};
use controller::{CachedObject, Informer, InformerParams};
use serde_json::{Value, json};
use tokio::time::timeout;
use tracing::info;

use super::job::NAMESPACE;
use super::kinds::{MACHINES, Machine, Metadata, POOLS, Pool, SHUTDOWN, TaintOwner, out_of_service};
use super::plan::{Event, Snapshot, Write};

static NODE: FieldMask = FieldMask::Except(&[METADATA, ("status", FieldMask::Except(&[("images", FieldMask::Skip)]))]);
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Api {
    client: Client,
    pub machines: Informer,
    pools: Informer,
    pub nodes: Informer,
    pub secrets: Informer,
    recorder: EventRecorder,
    events: EventQueue,
}

impl Api {
    pub async fn start(client: &Client) -> Self {
        let compact = |resource, mask| {
            Informer::start(
                client.clone(),
                resource,
                InformerParams { mask, compact: true, ..InformerParams::default() },
            )
        };
        let own = InformerParams { namespace: Some(NAMESPACE.to_owned()), ..InformerParams::default() };
        let api = Self {
            client: client.clone(),
            machines: compact(MACHINES, None),
            pools: compact(POOLS, None),
            nodes: compact(NODES, Some(&NODE)),
            secrets: Informer::start(client.clone(), SECRETS, own),
            recorder: EventRecorder::new(client.clone(), crate::NAME, None),
            events: EventQueue::start(),
        };
        tokio::join!(api.machines.synced(), api.pools.synced(), api.nodes.synced());
        // Without its Secrets, the controller can still say that it lacks them.
        let _ = timeout(CACHE_TIMEOUT, api.secrets.synced()).await;
        api
    }

    pub fn read(&self, leader: &str) -> Snapshot {
        let mut machines: Vec<Arc<Machine>> = self.machines.cached_in("").iter().map(CachedObject::typed).collect();
        machines.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        let mut pools: Vec<Arc<Pool>> = self.pools.cached_in("").iter().map(CachedObject::typed).collect();
        pools.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        let nodes = self.nodes.cached_in("").iter().map(CachedObject::typed).collect();
        Snapshot {
            machines,
            pools,
            nodes,
            leader: leader.to_owned(),
            now: Instant::now(),
            time: jiff::Timestamp::now(),
        }
    }

    pub async fn write(&self, write: Write) -> Result<(), Error> {
        match write {
            Write::Create(name) => {
                let machine = json!({
                    "apiVersion": MACHINES.api_version(), "kind": MACHINES.kind, "metadata": {"name": name}, "spec": {},
                });
                self.client.create(MACHINES, None, &machine).await.map(drop)
            }
            Write::Learn(machine, spec) => {
                self.patch_spec(MACHINES, &machine.metadata.name, &machine.metadata.version, spec).await
            }
            Write::Status(machine, status, events) => {
                self.set_status(MACHINES, &machine.metadata, json!(status), events).await?;
                if status.last_operation != machine.status.last_operation {
                    // The next pass must not count on a machine that this one has begun to power off.
                    let _ = timeout(CACHE_TIMEOUT, self.wait_for_cache(&machine.metadata)).await;
                }
                Ok(())
            }
            Write::PoolStatus(pool, status, events) => {
                self.set_status(POOLS, &pool.metadata, json!(status), events).await
            }
            Write::Taint { node, version, is_wanted } => {
                let Some(cached) = self.nodes.get("", &node) else { return Ok(()) };
                let mut taints = tree::items(&cached, &["spec", "taints"]).to_vec();
                taints.retain(|taint| TaintOwner::read(taint) != Some(TaintOwner::Ours));
                if is_wanted {
                    let mut taint = out_of_service();
                    taint["timeAdded"] = time::now_rfc3339().into();
                    taints.push(taint);
                }
                self.patch_spec(NODES, &node, &version, json!({"taints": taints})).await
            }
            Write::Shutdown { node, version, boot_id } => {
                let patch = json!({"metadata": {"resourceVersion": version, "annotations": {SHUTDOWN: boot_id}}});
                self.client.patch(NODES, None, &node, None, &Patch::Merge(patch)).await.map(drop)
            }
            Write::DeleteNode { node, version } => {
                let params = DeleteParams { resource_version: Some(version), ..DeleteParams::default() };
                match self.client.delete(NODES, None, &node, &params).await {
                    Err(error) if !error.is_not_found() => Err(error),
                    _ => Ok(()),
                }
            }
        }
    }

    async fn patch_spec(&self, resource: Resource<'_>, name: &str, version: &str, spec: Value) -> Result<(), Error> {
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "spec": spec}));
        self.client.patch(resource, None, name, None, &patch).await.map(drop)
    }

    async fn set_status(
        &self,
        resource: Resource<'_>,
        old: &Metadata,
        status: Value,
        events: Vec<Event>,
    ) -> Result<(), Error> {
        // A merge keeps the fields of the autoscaler and of machined.
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": old.version}, "status": status}));
        self.client.patch(resource, None, &old.name, Some("status"), &patch).await?;
        events.into_iter().for_each(|event| self.note(resource, old, event));
        Ok(())
    }

    pub fn note(&self, resource: Resource<'_>, about: &Metadata, (kind, why): Event) {
        info!(kind = resource.kind, name = about.name, reason = why.name, "{}", why.message);
        let metadata = json!({"name": about.name, "uid": about.uid});
        let object = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": metadata});
        self.events.note(&self.recorder, &object, kind, why.name, why.message);
    }

    async fn wait_for_cache(&self, old: &Metadata) {
        let mut changes = self.machines.subscribe_from_now();
        let is_stale = || self.machines.get("", &old.name).is_some_and(|it| meta::resource_version(&it) == old.version);
        while is_stale() && changes.recv().await.is_some() {}
    }
}
