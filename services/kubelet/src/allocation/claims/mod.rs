//! Dynamic resource allocation (KEP-4381). Drivers prepare a pod's claims before its containers start, and unprepare
//! them after the containers exit and before the pod is reported terminal.
//!
//! [`plan`] holds the pure decisions and [`state`] the checkpoint. A claim is checkpointed before its drivers are
//! called, so it is unprepared even after a kubelet restart.

mod plan;
mod state;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::resource::Resource;
use cri_api::dra;
use cri_api::dra::dra_plugin_client::DraPluginClient;
use cri_api::v1;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::mpsc;
use tonic::transport::Channel;

use super::error::DraError;
use crate::plugins::{Handler, HandlerError, Plugin};
use crate::pod::Pod;
use state::{ClaimInfo, Device};

const CLAIMS: Resource<'static> = Resource::new("resource.k8s.io", "v1", "resourceclaims", "ResourceClaim", true);
/// API version that plugins advertise when they register.
const VERSION: &str = "v1.DRAPlugin";
/// Upstream's timeout for driver calls, which may have to reconfigure hardware.
const RPC_TIMEOUT: Duration = Duration::from_secs(45);

/// Namespace and name of a claim.
type Key = (String, String);

#[derive(Clone, Debug)]
struct Driver {
    endpoint: PathBuf,
    client: DraPluginClient<Channel>,
}

/// Prepares and tracks the ResourceClaims of this node's pods.
#[derive(Debug)]
pub struct DraManager {
    client: client::Client,
    file: PathBuf,
    drivers: Mutex<HashMap<String, Driver>>,
    cache: Mutex<BTreeMap<Key, ClaimInfo>>,
    /// Claims prepared by this process. Others are prepared again; drivers must be idempotent.
    prepared: Mutex<BTreeSet<Key>>,
    /// Pods waiting for a driver to register.
    waiting: Mutex<BTreeSet<String>>,
    wake: mpsc::UnboundedSender<String>,
    allocation_lock: tokio::sync::Mutex<()>,
}

fn request<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(RPC_TIMEOUT);
    request
}

fn message(claim: &ClaimInfo) -> dra::Claim {
    dra::Claim { namespace: claim.namespace.clone(), uid: claim.uid.clone(), name: claim.name.clone() }
}

impl DraManager {
    /// Restores the checkpoint in `root`. `wake` receives the UIDs of waiting pods when a driver registers.
    pub fn restore(root: &Path, client: client::Client, wake: mpsc::UnboundedSender<String>) -> Result<Self, DraError> {
        let file = root.join(state::FILE);
        let claims = match super::checkpoint::read(&file)? {
            Some(text) => {
                state::decode(&text).map_err(|e| DraError::Restore { file: file.to_owned(), source: Box::new(e) })?
            }
            None => Vec::new(),
        };
        let cache = claims.into_iter().map(|c| ((c.namespace.clone(), c.name.clone()), c)).collect();
        Ok(DraManager {
            client,
            file,
            drivers: Mutex::default(),
            cache: Mutex::new(cache),
            prepared: Mutex::default(),
            waiting: Mutex::default(),
            wake,
            allocation_lock: tokio::sync::Mutex::default(),
        })
    }

    fn write_checkpoint(&self) -> Result<(), DraError> {
        Ok(super::checkpoint::write(&self.file, &state::encode(self.cache.lock().values())?)?)
    }

    fn driver(&self, name: &str) -> Result<Driver, DraError> {
        let found = self.drivers.lock().get(name).cloned();
        found.ok_or_else(|| DraError::DriverNotRegistered { name: name.to_owned() })
    }

    /// Prepares all claims of the pod. Idempotent.
    pub async fn prepare(&self, pod: &Pod) -> Result<(), DraError> {
        if pod.spec.resource_claims.is_empty() {
            return Ok(());
        }
        let _guard = self.allocation_lock.lock().await;
        for (_, name) in plan::names(pod)? {
            let key = (pod.metadata.namespace.clone(), name);
            let mine = self.cache.lock().get(&key).is_some_and(|c| c.pods.contains(&pod.metadata.uid));
            if mine && self.prepared.lock().contains(&key) {
                continue;
            }
            let object = self.client.get(CLAIMS, Some(&key.0), &key.1).await;
            let object = object.map_err(|source| DraError::Fetch { claim: key.1.clone(), source })?;
            self.prepare_one(pod, key, &object).await?;
        }
        Ok(())
    }

    async fn prepare_one(&self, pod: &Pod, key: Key, object: &Value) -> Result<(), DraError> {
        let fresh = plan::claim_info(pod, object)?;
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
            let driver = self.driver(name).inspect_err(|_| {
                self.waiting.lock().insert(pod.metadata.uid.clone());
            })?;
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
                })
                .collect(),
            ..Default::default()
        };
        plan::container_devices(pod, container, &cache).unwrap_or_default().into_iter().map(one).collect()
    }

    fn register(&self, plugin: &Plugin) -> Result<(), DraError> {
        if !plugin.versions.iter().any(|v| v == VERSION) {
            return Err(DraError::UnsupportedVersions {
                plugin: plugin.name.clone(),
                versions: plugin.versions.clone(),
                supported: VERSION,
            });
        }
        let client = DraPluginClient::new(cri_api::connect_unix(&plugin.endpoint));
        self.drivers.lock().insert(plugin.name.clone(), Driver { endpoint: plugin.endpoint.clone(), client });
        for uid in std::mem::take(&mut *self.waiting.lock()) {
            let _ = self.wake.send(uid);
        }
        Ok(())
    }
}

impl Driver {
    async fn prepare(&self, claim: &ClaimInfo) -> Result<Vec<Device>, DraError> {
        let message = dra::NodePrepareResourcesRequest { claims: vec![message(claim)] };
        let response = self.client.clone().node_prepare_resources(request(message)).await;
        let mut response =
            response.map_err(|e| DraError::Rpc { method: "NodePrepareResources", source: e.into() })?.into_inner();
        let result = response.claims.remove(&claim.uid).ok_or(DraError::Skipped { method: "NodePrepareResources" })?;
        if !result.error.is_empty() {
            return Err(DraError::Driver { method: "NodePrepareResources", message: result.error });
        }
        let device = |d: dra::Device| Device {
            pool_name: d.pool_name,
            device_name: d.device_name,
            request_names: d.request_names,
            cdi_ids: d.cdi_device_ids,
        };
        Ok(result.devices.into_iter().map(device).collect())
    }

    async fn unprepare(&self, claim: &ClaimInfo) -> Result<(), DraError> {
        let message = dra::NodeUnprepareResourcesRequest { claims: vec![message(claim)] };
        let response = self.client.clone().node_unprepare_resources(request(message)).await;
        let mut response =
            response.map_err(|e| DraError::Rpc { method: "NodeUnprepareResources", source: e.into() })?.into_inner();
        let result =
            response.claims.remove(&claim.uid).ok_or(DraError::Skipped { method: "NodeUnprepareResources" })?;
        if result.error.is_empty() {
            Ok(())
        } else {
            Err(DraError::Driver { method: "NodeUnprepareResources", message: result.error })
        }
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
            // The driver may have re-registered on another socket.
            let mut drivers = self.0.drivers.lock();
            if drivers.get(&plugin.name).is_some_and(|d| d.endpoint == plugin.endpoint) {
                drivers.remove(&plugin.name);
            }
        })
    }
}
