//! The device manager (device plugin API v1beta1). [`registration`] accepts plugins, [`pool`] picks devices (pure), and
//! this module calls the plugins and writes the [`checkpoint`].
//!
//! Unlike upstream, it makes a pod wait for a plugin that is expected back, instead of rejecting it: after a reboot,
//! pods and plugins start in no particular order.

mod checkpoint;
pub mod pool;
pub mod registration;
mod response;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use component_helpers::resource::is_extended_resource;
use cri_api::device_plugin as api;
use cri_api::device_plugin::device_plugin_client::DevicePluginClient;
use cri_api::v1;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{mpsc, watch};
use tonic::transport::Channel;

use super::checkpoint::WriteBehind;
use super::error::{CheckpointError, DeviceError, PluginRpcError};
use super::health::ContainerHealth;
use super::topology::{NumaMask, TopologyHints};
use crate::pod::{Container, Map, Pod, amount};
use pool::{DeviceRequest, Ids, Pool, Resource};

type Plugin = DevicePluginClient<Channel>;

/// Timeout for unary calls to a plugin.
const RPC_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait, after a call lost its connection, for the plugin's list to end too.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Seconds after the kubelet's start in which a static pod waits for a plugin that has never registered. Other pods are
/// scheduled only after that.
const FIRST_REGISTRATION: i64 = 10;

/// Devices of a pod's init containers that later containers may reuse, by resource.
pub type Reusable = BTreeMap<String, Ids>;

#[derive(Debug)]
pub struct DeviceManager {
    dir: PathBuf,
    file: WriteBehind,
    pool: Mutex<Pool>,
    plugins: Mutex<HashMap<String, Plugin>>,
    changed: watch::Sender<()>,
    /// Pods that wait for a plugin.
    waiting: Mutex<BTreeSet<String>>,
    wake: mpsc::UnboundedSender<String>,
}

/// Returns the seconds since the kubelet's start. The wall clock may be set just while plugins are awaited.
fn uptime() -> i64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    i64::try_from(START.elapsed().as_secs()).unwrap_or(i64::MAX)
}

fn request<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(RPC_TIMEOUT);
    request
}

/// Lists resource names and counts. Devices cannot be overcommitted, so only limits matter.
fn requested_devices(container: &Container) -> impl Iterator<Item = (&str, usize)> {
    let limits = &container.resources.limits;
    let count = |name: &str| usize::try_from(amount(limits, name) / 1000).unwrap_or(0);
    limits.keys().map(move |name| (name.as_str(), count(name))).filter(|(_, count)| *count > 0)
}

impl DeviceManager {
    /// Restores the checkpoint. Like upstream, logs and ignores an unusable one: running containers keep their devices,
    /// but these are no longer tracked. `wake` receives the UIDs of pods that a plugin has news for.
    pub fn restore(dir: &Path, wake: mpsc::UnboundedSender<String>) -> Self {
        let file = WriteBehind::new(dir.join(checkpoint::FILE));
        let now = uptime();
        let pool = match file.read(|text| checkpoint::decode(text, now)) {
            Ok(pool) => pool.unwrap_or_default(),
            Err(error) => {
                tracing::error!(%error, "failed to restore the device checkpoint; existing allocations are untracked");
                Pool::default()
            }
        };
        DeviceManager {
            dir: dir.to_owned(),
            file,
            pool: Mutex::new(pool),
            plugins: Mutex::default(),
            changed: watch::channel(()).0,
            waiting: Mutex::default(),
            wake,
        }
    }

    /// Subscribes to possible changes of capacity or allocatable.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Returns capacity and allocatable, in that order.
    pub fn amounts(&self) -> (Map, Map) {
        self.pool.lock().amounts(uptime())
    }

    pub fn manages(&self, resource: &str) -> bool {
        self.pool.lock().manages(resource)
    }

    pub fn snapshot(&self) -> Pool {
        self.pool.lock().clone()
    }

    fn write_checkpoint(&self) -> Result<(), CheckpointError> {
        self.file.write(|| checkpoint::encode(&self.pool.lock()))
    }

    /// Applies news from a plugin, and wakes the node status, waiting pods and those whose devices changed health.
    fn update(&self, change: impl FnOnce(&mut Pool)) {
        let mut pool = self.pool.lock();
        let before: Vec<_> = pool.allocations.iter().map(|allocation| pool.health(allocation)).collect();
        change(&mut pool);
        let affected = pool.allocations.iter().zip(before).filter(|(allocation, old)| pool.health(allocation) != *old);
        let mut woken = std::mem::take(&mut *self.waiting.lock());
        woken.extend(affected.map(|(allocation, _)| allocation.uid.clone()));
        drop(pool);
        self.changed.send_replace(());
        for uid in woken {
            let _ = self.wake.send(uid);
        }
    }

    /// Checks that the pod needs no plugin that is expected soon. If it does, the plugin's return wakes the pod.
    pub fn check_plugins(&self, pod: &Pod) -> Result<(), DeviceError> {
        let pool = self.pool.lock();
        let now = uptime();
        let is_early = pod.is_static() && now < FIRST_REGISTRATION;
        let is_awaited =
            |name: &&str| pool.awaits(name, now) || is_early && is_extended_resource(name) && !pool.manages(name);
        let mut resources = pod.init_and_main_containers().flat_map(requested_devices).map(|(name, _)| name);
        let Some(resource) = resources.find(is_awaited) else { return Ok(()) };
        self.waiting.lock().insert(pod.metadata.uid.clone());
        Err(DeviceError::PluginAwaited { resource: resource.to_owned() })
    }

    /// Tells whether the container requests devices of a plugin and has none.
    pub fn lacks_allocation(&self, uid: &str, container: &Container) -> bool {
        let pool = self.pool.lock();
        requested_devices(container).any(|(r, _)| pool.manages(r) && pool.allocation(uid, &container.name, r).is_none())
    }

    pub fn health(&self, uid: &str, container: &str) -> ContainerHealth {
        let pool = self.pool.lock();
        let reports = |held| pool.health(held).into_iter().map(|(id, health)| (id, health.into())).collect();
        pool.allocations_of(uid, container).map(|held| (held.resource.clone(), reports(held))).collect()
    }

    /// Releases the devices of pods that are no longer `live`.
    pub fn remove_stale(&self, live: &dyn Fn(&str) -> bool) {
        self.waiting.lock().retain(|uid| live(uid));
        if !self.pool.lock().remove_stale(live) {
            return;
        }
        if let Err(error) = self.write_checkpoint() {
            tracing::error!(%error, "failed to write the device manager checkpoint");
        }
    }

    /// Returns the container's topology hints by resource.
    pub fn hints(&self, uid: &str, container: &Container, reusable: &Reusable, all: NumaMask) -> TopologyHints {
        let needs: Vec<(&str, usize)> = requested_devices(container).collect();
        self.hints_for(uid, &container.name, &needs, reusable, all)
    }

    /// Returns topology hints for the pod as a whole.
    pub fn pod_hints(&self, pod: &Pod, all: NumaMask) -> TopologyHints {
        let names: BTreeSet<&str> =
            pod.init_and_main_containers().flat_map(|c| requested_devices(c).map(|(name, _)| name)).collect();
        let count = |name: &str| usize::try_from(crate::pod::limit(pod, name) / 1000).unwrap_or(0);
        let needs: Vec<(&str, usize)> = names.into_iter().map(|name| (name, count(name))).collect();
        self.hints_for(&pod.metadata.uid, "", &needs, &Reusable::new(), all)
    }

    fn hints_for(
        &self,
        uid: &str,
        container: &str,
        needs: &[(&str, usize)],
        reused: &Reusable,
        all: NumaMask,
    ) -> TopologyHints {
        let pool = self.pool.lock();
        let none = Ids::new();
        let managed = needs.iter().filter(|(name, _)| pool.manages(name));
        managed
            .map(|(name, count)| {
                let needed = DeviceRequest { uid, container, resource: name, count: *count };
                ((*name).to_owned(), pool.hints(&needed, reused.get(*name).unwrap_or(&none), all))
            })
            .collect()
    }

    /// Allocates the container's devices. Reads and updates `reusable`, the devices of the pod's earlier init
    /// containers.
    pub async fn allocate(
        &self,
        pod: &Pod,
        container: &Container,
        nodes: Option<NumaMask>,
        reusable: &mut Reusable,
    ) -> Result<(), DeviceError> {
        let uid = pod.metadata.uid.as_str();
        for (resource, count) in requested_devices(container) {
            if !self.manages(resource) {
                continue;
            }
            let needed = DeviceRequest { uid, container: &container.name, resource, count };
            let reused = reusable.get(resource).cloned().unwrap_or_default();
            let choice = self.pool.lock().choose(&needed, &reused, nodes)?;
            if let Some(choice) = choice {
                let preferred = self.preferred(&needed, &choice).await?;
                let ids = choice.pick(&preferred);
                let response = self.prepare(resource, &ids).await?;
                self.pool.lock().record_allocation(&needed, &ids, response);
                self.write_checkpoint()?;
            }
        }
        let runs_once = pod.spec.init_containers.iter().any(|c| c.name == container.name && !c.is_sidecar());
        for allocation in self.pool.lock().allocations_of(uid, &container.name) {
            let known = reusable.entry(allocation.resource.clone()).or_default();
            match runs_once {
                true => known.extend(allocation.ids()),
                false => known.retain(|id| !allocation.ids().contains(id)),
            }
        }
        Ok(())
    }

    fn plugin(&self, resource: &str) -> Result<Plugin, DeviceError> {
        let found = self.plugins.lock().get(resource).cloned();
        found.ok_or_else(|| DeviceError::UnknownPlugin { resource: resource.to_owned() })
    }

    /// Awaits a call to a plugin. If the plugin dies meanwhile, it counts as gone by the time that the error returns.
    async fn call<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> Result<T, PluginRpcError> {
        let mut changes = self.changes();
        let result = call.await;
        // A status that the plugin itself sent has no source.
        if result.as_ref().is_err_and(|status| status.source().is_some()) {
            let _ = tokio::time::timeout(DISCONNECT_TIMEOUT, changes.changed()).await;
        }
        Ok(result?.into_inner())
    }

    async fn preferred(&self, needed: &DeviceRequest<'_>, choice: &pool::Candidates) -> Result<Ids, DeviceError> {
        let can = self.pool.lock().resources.get(needed.resource).is_some_and(|r| {
            let options: &api::DevicePluginOptions = &r.options;
            options.get_preferred_allocation_available
        });
        if !can || choice.missing == 0 {
            return Ok(Ids::new());
        }
        let (available, must) = choice.preferred_allocation_args();
        let one = api::ContainerPreferredAllocationRequest {
            available_device_i_ds: available.into_iter().collect(),
            must_include_device_i_ds: must.into_iter().collect(),
            allocation_size: i32::try_from(needed.count).unwrap_or(i32::MAX),
        };
        let call = request(api::PreferredAllocationRequest { container_requests: vec![one] });
        let response = self.call(self.plugin(needed.resource)?.get_preferred_allocation(call)).await;
        let response = response.map_err(DeviceError::PreferredAllocation)?;
        Ok(response
            .container_responses
            .into_iter()
            .next()
            .map(|r| r.device_i_ds.into_iter().collect())
            .unwrap_or_default())
    }

    /// Calls the plugin's `Allocate` and returns the protobuf-encoded response.
    async fn prepare(&self, resource: &str, ids: &Ids) -> Result<Vec<u8>, DeviceError> {
        let one = api::ContainerAllocateRequest { devices_ids: ids.iter().cloned().collect() };
        let call = request(api::AllocateRequest { container_requests: vec![one] });
        let response = self.call(self.plugin(resource)?.allocate(call)).await?;
        let first = response.container_responses.first();
        Ok(first.ok_or(DeviceError::EmptyResponse)?.encode_to_vec())
    }

    /// Calls `PreStartContainer` on plugins that require it and applies their stored `Allocate` responses to `config`.
    pub async fn configure_container(
        &self,
        uid: &str,
        container: &str,
        config: &mut v1::ContainerConfig,
    ) -> Result<(), DeviceError> {
        let allocations: Vec<pool::DeviceAllocation> =
            self.pool.lock().allocations_of(uid, container).cloned().collect();
        let mut responses = Vec::new();
        for h in &allocations {
            let wants =
                self.pool.lock().resources.get(&h.resource).is_some_and(|r: &Resource| r.options.pre_start_required);
            if wants {
                let call = request(api::PreStartContainerRequest { devices_ids: h.ids().into_iter().collect() });
                let result = self.plugin(&h.resource)?.pre_start_container(call).await;
                result.map_err(|e| DeviceError::PreStart(e.into()))?;
            }
            responses.push(
                api::ContainerAllocateResponse::decode(h.response.as_slice())
                    .map_err(|source| DeviceError::InvalidResponse { resource: h.resource.clone(), source })?,
            );
        }
        response::apply(config, &responses);
        Ok(())
    }
}
