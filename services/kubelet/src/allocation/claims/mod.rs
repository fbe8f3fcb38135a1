//! Dynamic resource allocation (KEP-4381). Drivers prepare a pod's claims before its containers start, and unprepare
//! them after the containers exit and before the pod is reported terminal.
//!
//! [`plan`] holds the pure decisions, [`driver`] the calls and [`state`] the checkpoint. A claim is checkpointed before
//! its drivers are called, so it is unprepared even after a kubelet restart. [`wipe`] cleans up after drivers.

mod driver;
mod plan;
mod reports;
mod state;
#[cfg(test)]
mod tests;
pub mod wipe;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use client::resource::Resource;
use cri_api::v1;
use daemon::task;
use futures_util::future::{BoxFuture, join};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::checkpoint::WriteBehind;
use super::error::DraError;
use super::health::{ContainerHealth, Health};
use crate::plugins::{Handler, HandlerError, Plugin};
use crate::pod::Pod;
use driver::Driver;
pub use plan::has_lost_own_claim;
use reports::DeviceName;
use state::{ClaimInfo, Device};

const CLAIMS: Resource<'static> = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);

/// Namespace and name of a claim.
type Key = (String, String);
/// ResourceClaims of one pod, by name.
pub type Prefetched = HashMap<String, Value>;

/// Prepares and tracks the ResourceClaims of this node's pods.
#[derive(Debug)]
pub struct DraManager {
    client: client::Client,
    file: WriteBehind,
    /// The registered endpoints of each driver, oldest first. There are several during a rolling update.
    drivers: Mutex<HashMap<String, Vec<Arc<Driver>>>>,
    cache: Mutex<BTreeMap<Key, ClaimInfo>>,
    /// Claims prepared by this process. Others are prepared again for a new sandbox; drivers must be idempotent.
    prepared: Mutex<BTreeSet<Key>>,
    /// Pods waiting for a driver to register.
    waiting: Mutex<BTreeSet<String>>,
    wake: mpsc::UnboundedSender<String>,
    allocation_lock: tokio::sync::Mutex<()>,
    wipes: watch::Sender<wipe::Schedule>,
}

impl DraManager {
    /// Restores the checkpoint in `root`. `wake` receives the UIDs of pods that a driver has news for.
    pub fn restore(root: &Path, client: client::Client, wake: mpsc::UnboundedSender<String>) -> Result<Self, DraError> {
        let path = root.join(state::FILE);
        let file = WriteBehind::new(path.clone());
        let claims = file.read(state::decode).map_err(|e| DraError::Restore { file: path, source: Box::new(e) })?;
        let cache = claims.into_iter().flatten().map(|c| ((c.namespace.clone(), c.name.clone()), c)).collect();
        Ok(DraManager {
            client,
            file,
            drivers: Mutex::default(),
            cache: Mutex::new(cache),
            prepared: Mutex::default(),
            waiting: Mutex::default(),
            wake,
            allocation_lock: tokio::sync::Mutex::default(),
            wipes: watch::Sender::new(wipe::Schedule::new(Instant::now())),
        })
    }

    fn write_checkpoint(&self) -> Result<(), DraError> {
        Ok(self.file.write(|| state::encode(self.cache.lock().values()))?)
    }

    /// Lists the endpoints of a driver, newest first.
    fn endpoints(&self, name: &str) -> Vec<Arc<Driver>> {
        self.drivers.lock().get(name).into_iter().flatten().rev().cloned().collect()
    }

    /// Picks the newest endpoint that is connected, or else the newest, which may have only just registered.
    fn driver(&self, name: &str) -> Result<Arc<Driver>, DraError> {
        let endpoints = self.endpoints(name);
        let found = endpoints.iter().find(|d| d.is_connected()).or(endpoints.first()).cloned();
        found.ok_or_else(|| DraError::DriverNotRegistered { name: name.to_owned() })
    }

    /// Tells whether all claims of the pod have been prepared for it, be it by an earlier process.
    pub fn has_prepared(&self, pod: &Pod) -> bool {
        let cache = self.cache.lock();
        // A claim is checkpointed without devices before its drivers are called.
        let is_prepared =
            |c: &ClaimInfo| c.pods.contains(&pod.metadata.uid) && c.drivers.values().all(|devices| !devices.is_empty());
        let has = |name: String| cache.get(&(pod.metadata.namespace.clone(), name)).is_some_and(is_prepared);
        plan::names(pod).is_ok_and(|names| names.into_iter().all(|(_, name)| has(name)))
    }

    /// Reads the claims of a new pod ahead of [`Self::prepare`], which reads again those that fail here.
    pub async fn prefetch(&self, pod: &Pod) -> Prefetched {
        let mut fetched = Prefetched::new();
        for (_, name) in plan::names(pod).unwrap_or_default() {
            let Ok(object) = self.client.get(CLAIMS, Some(&pod.metadata.namespace), &name).await else { break };
            fetched.insert(name, object);
        }
        fetched
    }

    /// Prepares all claims of the pod. Idempotent.
    pub async fn prepare(&self, pod: &Pod, mut fetched: Prefetched) -> Result<(), DraError> {
        if pod.spec.resource_claims.is_empty() {
            return Ok(());
        }
        for (_, name) in plan::names(pod)? {
            let key = (pod.metadata.namespace.clone(), name);
            let mine = self.cache.lock().get(&key).is_some_and(|c| c.pods.contains(&pod.metadata.uid));
            if mine && self.prepared.lock().contains(&key) {
                continue;
            }
            let object = match fetched.remove(&key.1) {
                Some(object) => Ok(object),
                None => self.client.get(CLAIMS, Some(&key.0), &key.1).await,
            };
            let object = object.map_err(|source| DraError::Fetch { claim: key.1.clone(), source })?;
            // Only now, so that a pod whose claims are prepared does not wait for the drivers of others.
            let _guard = self.allocation_lock.lock().await;
            self.prepare_one(pod, key, &object).await?;
        }
        Ok(())
    }

    async fn prepare_one(&self, pod: &Pod, key: Key, object: &Value) -> Result<(), DraError> {
        let fresh = plan::claim_info(pod, object)?;
        // A claim that is recorded can be released only through its drivers, so a missing one would keep the pod.
        if !self.cache.lock().contains_key(&key) {
            fresh.drivers.keys().try_for_each(|name| self.driver_for(pod, name).map(drop))?;
        }
        let claim = {
            let mut cache = self.cache.lock();
            let claim = cache.entry(key.clone()).or_insert_with(|| fresh.clone());
            if claim.uid != fresh.uid {
                return Err(DraError::Replaced { claim: key.1.clone(), uid: claim.uid.clone() });
            }
            claim.pods.extend(fresh.pods);
            claim.clone()
        };
        self.write_checkpoint()?;
        if self.prepared.lock().contains(&key) {
            return Ok(());
        }
        for name in claim.drivers.keys() {
            let driver = self.driver_for(pod, name)?;
            let devices = driver
                .prepare(&claim)
                .await
                .map_err(|e| DraError::Prepare { claim: key.1.clone(), source: Box::new(e) })?;
            if let Some(cached) = self.cache.lock().get_mut(&key) {
                cached.drivers.insert(name.clone(), devices);
            }
        }
        self.prepared.lock().insert(key);
        self.write_checkpoint()
    }

    /// Finds a driver. If it is missing, its registration wakes the pod.
    fn driver_for(&self, pod: &Pod, name: &str) -> Result<Arc<Driver>, DraError> {
        // Enlist before looking, or a registration between the two would not wake the pod.
        self.waiting.lock().insert(pod.metadata.uid.clone());
        let driver = self.driver(name)?;
        self.waiting.lock().remove(&pod.metadata.uid);
        Ok(driver)
    }

    /// Releases the pod's claims and unprepares those that no other pod uses. Safe to retry.
    pub async fn release(&self, uid: &str) -> Result<(), DraError> {
        self.waiting.lock().remove(uid);
        if !self.uids().contains(uid) {
            return Ok(());
        }
        let _guard = self.allocation_lock.lock().await;
        let mine: Vec<(Key, ClaimInfo)> = {
            let cache = self.cache.lock();
            cache.iter().filter(|(_, c)| c.pods.contains(uid)).map(|(k, c)| (k.clone(), c.clone())).collect()
        };
        for (key, claim) in mine {
            let last = claim.pods.len() == 1;
            if last {
                self.prepared.lock().remove(&key);
                for name in claim.drivers.keys() {
                    let done = self.driver(name)?.unprepare(&claim).await;
                    done.map_err(|e| DraError::Unprepare { claim: key.1.clone(), source: Box::new(e) })?;
                }
                self.cache.lock().remove(&key);
            } else if let Some(cached) = self.cache.lock().get_mut(&key) {
                cached.pods.remove(uid);
            }
            self.write_checkpoint()?;
        }
        Ok(())
    }

    /// Returns the UIDs of pods that hold claims.
    pub fn uids(&self) -> BTreeSet<String> {
        self.cache.lock().values().flat_map(|c| c.pods.iter().cloned()).collect()
    }

    /// Adds the container's CDI devices to its configuration.
    pub fn configure_container(&self, pod: &Pod, name: &str, config: &mut v1::ContainerConfig) -> Result<(), DraError> {
        let Some(container) = pod.container(name) else { return Ok(()) };
        let cache = self.cache.lock();
        for (_, devices) in plan::container_devices(pod, container, &cache)? {
            for id in devices.into_iter().flat_map(|(_, d)| &d.cdi_ids) {
                if !config.cdi_devices.iter().any(|d| d.name == *id) {
                    config.cdi_devices.push(v1::CdiDevice { name: id.clone() });
                }
            }
        }
        Ok(())
    }

    /// Describes the container's claims for the podresources API.
    pub fn describe(&self, pod: &Pod, name: &str) -> Vec<cri_api::pod_resources::DynamicResource> {
        use cri_api::pod_resources as api;
        let Some(container) = pod.container(name) else { return Vec::new() };
        let cache = self.cache.lock();
        let one = |(claim, devices): plan::ClaimDevices<'_>| api::DynamicResource {
            claim_name: claim.name.clone(),
            claim_namespace: claim.namespace.clone(),
            claim_resources: devices
                .into_iter()
                .map(|(driver, device)| api::ClaimResource {
                    cdi_devices: device.cdi_ids.iter().map(|id| api::CdiDevice { name: id.clone() }).collect(),
                    driver_name: driver.to_owned(),
                    pool_name: device.pool_name.clone(),
                    device_name: device.device_name.clone(),
                    share_id: device.share_id.clone(),
                })
                .collect(),
            ..Default::default()
        };
        plan::container_devices(pod, container, &cache).unwrap_or_default().into_iter().map(one).collect()
    }

    /// Returns the health of the container's devices by claim. Claims that are not prepared yet are left out.
    pub fn health(&self, pod: &Pod, name: &str) -> ContainerHealth {
        let mut all = ContainerHealth::new();
        let cache = self.cache.lock();
        for part in pod.container(name).into_iter().flat_map(|container| &container.resources.claims) {
            let devices = plan::part_devices(pod, part, &cache).ok().flatten().map(|(_, devices)| devices);
            for (driver, device) in devices.into_iter().flatten() {
                // The newest endpoint that knows counts. One that is down has no reports.
                let report = |d: Arc<Driver>| d.reports.lock().health(&device.pool_name, &device.device_name);
                let reported = self.endpoints(driver).into_iter().map(report).find(|r| *r != Health::Unknown.into());
                let entry = all.entry(plan::status_name(part)).or_default();
                entry.insert(plan::resource_id(driver, device), reported.unwrap_or(Health::Unknown.into()));
            }
        }
        all
    }

    /// Wakes the pods that hold one of these devices of a driver.
    fn wake_holders(&self, driver: &str, devices: &[DeviceName]) {
        let is_named = |d: &Device| devices.iter().any(|(pool, name)| d.pool_name == *pool && d.device_name == *name);
        let cache = self.cache.lock();
        let claims = cache.values().filter(|claim| claim.drivers.get(driver).is_some_and(|d| d.iter().any(is_named)));
        for uid in claims.flat_map(|claim| &claim.pods) {
            let _ = self.wake.send(uid.clone());
        }
    }

    /// Starts the countdown to the deletion of a driver's slices, or calls it off if any endpoint is connected.
    fn schedule_wipe(&self, name: &str) {
        // The lock is held to the end, so that an older verdict cannot overwrite a newer one.
        let drivers = self.drivers.lock();
        let is_connected = drivers.get(name).into_iter().flatten().any(|d| d.is_connected());
        self.wipes.send_modify(|wipes| {
            if is_connected { wipes.register(name) } else { wipes.deregister(name, Instant::now()) }
        });
    }

    /// Forgets the plugin's endpoint and ends its watches. Returns false if it was not registered.
    fn remove_endpoint(&self, plugin: &Plugin) -> bool {
        let mut drivers = self.drivers.lock();
        let Some(endpoints) = drivers.get_mut(&plugin.name) else { return false };
        let Some(index) = endpoints.iter().position(|d| d.endpoint == plugin.endpoint) else { return false };
        endpoints.remove(index).gone.cancel();
        true
    }

    fn register(self: &Arc<Self>, plugin: &Plugin) -> Result<(), DraError> {
        let driver = Arc::new(Driver::new(plugin)?);
        self.remove_endpoint(plugin);
        self.drivers.lock().entry(plugin.name.clone()).or_default().push(Arc::clone(&driver));
        self.schedule_wipe(&plugin.name);
        for uid in std::mem::take(&mut *self.waiting.lock()) {
            let _ = self.wake.send(uid);
        }
        let this = Arc::clone(self);
        let name = plugin.name.clone();
        tokio::spawn(task::finite("DRA driver", async move {
            let changed = |devices: &[DeviceName]| this.wake_holders(&name, devices);
            let connected = || this.schedule_wipe(&name);
            let watches = join(driver.watch_health(&changed), driver.watch_connection(&connected));
            driver.gone.run_until_cancelled(watches).await;
            let forgotten = driver.reports.lock().clear();
            changed(&forgotten);
        }));
        Ok(())
    }
}

/// Registration handler for DRA plugins.
pub struct Registration(pub Arc<DraManager>);

impl Handler for Registration {
    fn kind(&self) -> &'static str {
        "DRAPlugin"
    }

    fn register<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, Result<(), HandlerError>> {
        Box::pin(async { Ok(self.0.register(plugin)?) })
    }

    fn deregister<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if self.0.remove_endpoint(plugin) {
                self.0.schedule_wipe(&plugin.name);
            }
        })
    }
}
