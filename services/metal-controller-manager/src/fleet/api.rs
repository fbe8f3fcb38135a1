//! The Kubernetes API access of the fleet controller, which powers servers on and off. In each *pass*, the controller's
//! *plan* (a pure function) reads a [`Snapshot`] of the caches here, and returns [`Write`]s that this module performs.

use std::time::Duration;

use apimachinery::time::rfc3339;
use client::{Client, Error};
use controller::{Api, Informer};
use jiff::Timestamp;
use metal_api::{FleetStatus, LastNode, MACHINES, Machine};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::kinds::{Node, Pool, SECRET_NAMESPACE, SHUTDOWN_ANNOTATION, Secret, TaintOwner, out_of_service_taint};
use super::plan::{Snapshot, Write};
use super::reason::{Event, Events};

/// The longest wait for the Secrets to be listed, or for a write to appear in the cache. The controller continues after
/// this timeout.
const CACHE_TIMEOUT: Duration = Duration::from_secs(5);

pub struct FleetApi {
    client: Client,
    pub machines: Informer<Machine>,
    pub pools: Informer<Pool>,
    pub nodes: Informer<Node>,
    pub secrets: Informer<Secret>,
    pub events: Events,
}

impl FleetApi {
    /// Starts the informers, and waits until they are synced.
    pub async fn start(client: &Client) -> Self {
        let api = Self {
            client: client.clone(),
            machines: Informer::<Machine>::builder(client).trim(trim_machine).start(),
            pools: Informer::<Pool>::builder(client).start(),
            nodes: Informer::<Node>::builder(client).start(),
            secrets: Informer::<Secret>::builder(client).namespace(SECRET_NAMESPACE).start(),
            events: Events::start(client, crate::NAME),
        };
        tokio::join!(api.machines.synced(), api.pools.synced(), api.nodes.synced());
        // If the Secrets cannot be listed, the controller still runs, and reports on each Machine that its Secret is
        // missing.
        let _ = timeout(CACHE_TIMEOUT, api.secrets.synced()).await;
        api
    }

    /// Returns the current content of the caches. `own_node` is the Node on which this process runs.
    ///
    /// It fails if a cache has left out an object that could not be decoded, because the limits on repairs would be
    /// wrong without that object. An object is left out only if its metadata is invalid. A Machine or a pool with an
    /// unknown value in its spec or status is still cached.
    pub fn snapshot(&self, own_node: &str) -> Result<Snapshot, controller::Error> {
        let unreadable = [self.machines.unreadable(), self.pools.unreadable(), self.nodes.unreadable()].concat();
        if let Some((object, error)) = unreadable.first() {
            return Err(controller::Error::Object(format!("cannot read {object}: {error}")));
        }
        let mut machines = self.machines.list();
        machines.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        let mut pools = self.pools.list();
        pools.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        Ok(Snapshot {
            machines,
            pools,
            nodes: self.nodes.list(),
            own_node: own_node.to_owned(),
            now: Instant::now().into_std(),
            time: wall_clock(),
        })
    }

    pub async fn write(&self, write: Write) -> Result<(), Error> {
        match write {
            Write::CreateMachine(name) => {
                let machine = json!({
                    "apiVersion": MACHINES.api_version(), "kind": MACHINES.kind, "metadata": {"name": name}, "spec": {},
                });
                self.client.create(MACHINES, None, &machine).await?;
            }
            Write::MachineSpec(machine, fields) => {
                Api::<Machine>::new(&self.client).patch(&machine, json!({"spec": fields})).await?;
            }
            Write::MachineStatus(machine, status, events) => self.set_machine_status(&machine, &status, events).await?,
            Write::PoolStatus(pool, status, events) => {
                Api::<Pool>::new(&self.client).patch_status(&pool, json!(status)).await?;
                for event in events {
                    self.events.log_and_send(pool.as_ref(), event);
                }
            }
            Write::AddTaint(node) => {
                let mut taint = out_of_service_taint();
                taint["timeAdded"] = rfc3339(wall_clock()).into();
                let mut taints = taints_of_others(&node);
                taints.push(taint);
                self.patch_node(&node, json!({"spec": {"taints": taints}})).await?;
            }
            Write::RemoveTaint(node) => {
                self.patch_node(&node, json!({"spec": {"taints": taints_of_others(&node)}})).await?;
            }
            Write::RequestShutdown(node) => {
                // The value is the boot ID, so that the request applies only to the current boot.
                let patch = json!({"metadata": {"annotations": {SHUTDOWN_ANNOTATION: node.boot_id}}});
                self.patch_node(&node, patch).await?;
            }
            Write::CancelShutdown(node) => {
                self.patch_node(&node, json!({"metadata": {"annotations": {SHUTDOWN_ANNOTATION: null}}})).await?;
            }
            Write::DeleteNode(node) => Api::<Node>::new(&self.client).delete(&node).await?,
        }
        Ok(())
    }

    async fn patch_node(&self, node: &Node, patch: Value) -> Result<(), Error> {
        Api::<Node>::new(&self.client).patch(node, patch).await?;
        Ok(())
    }

    async fn set_machine_status(
        &self,
        machine: &Machine,
        status: &FleetStatus,
        events: Vec<Event>,
    ) -> Result<(), Error> {
        // The merge patch keeps the fields that the autoscaler and machined write.
        Api::<Machine>::new(&self.client).patch_status(machine, json!(status)).await?;
        for event in events {
            self.events.log_and_send(machine, event);
        }
        if status.last_operation != machine.status.fleet.last_operation {
            // This pass may have begun to power off the server, which `last_operation` records. The next pass must see
            // that record in the cache, or it would still count the server towards the control plane's quorum.
            let old_version = &machine.metadata.resource_version;
            let has_changed =
                |cached: Option<&Machine>| cached.is_none_or(|cached| cached.metadata.resource_version != *old_version);
            let _ = timeout(CACHE_TIMEOUT, self.machines.wait_for("", &machine.metadata.name, has_changed)).await;
        }
        Ok(())
    }
}

/// Returns the time of the wall clock, which is only used for the timestamps in objects.
pub fn wall_clock() -> Timestamp {
    Timestamp::try_from(daemon::clock::now()).unwrap_or_default()
}

/// Returns the taints of a Node without the out-of-service taint that this controller adds.
fn taints_of_others(node: &Node) -> Vec<Value> {
    node.taints.iter().filter(|taint| TaintOwner::of(taint) != Some(TaintOwner::Ours)).cloned().collect()
}

/// Prepares a Machine for the cache by dropping the large fields that the plan does not read.
fn trim_machine(machine: &mut Machine) {
    if let Some(error) = &machine.decode_error {
        warn!(machine = machine.metadata.name, error, "ignoring a Machine that this release cannot read");
    }
    machine.metadata.annotations.clear();
    machine.status.inventory = None;
    // The plan only checks whether this record exists.
    if let Some(last_node) = &mut machine.status.last_node {
        *last_node = LastNode::default();
    }
}
