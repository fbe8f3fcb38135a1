//! Container Storage Interface (CSI) volumes.
//!
//! [`plan`] builds requests (pure), [`driver`] sends them, [`mounter`] tracks mounts and [`node`] publishes driver
//! info. This module ties them together and fetches the API objects they need.

mod driver;
pub mod error;
mod expand;
mod limits;
mod mounter;
mod node;
mod plan;
mod resize;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use client::Client;
use client::resource::{self, Resource};
use controller::{Action, All, Controller, Informer, InformerParams};
use cri_api::csi::node_service_capability::rpc::Type as NodeCapability;
use daemon::backoff::Backoff;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, mpsc};

use super::in_use::VolumesInUse;
use super::{Source, ownership};
use crate::plugins::{Handler, HandlerError, Plugin};
use crate::pod::{Pod, Volume};
use crate::tokens::TokenManager;
pub use driver::Stats;
use driver::{Driver, path};
use error::{CsiError, SecretError};
use expand::ClaimWatch;
pub use expand::Expanded;
use mounter::{MountArgs, Mounter};
pub use mounter::{has_network_volumes, in_use};
use plan::{DriverSpec, VolumeData, VolumeSpec};

const DRIVERS: Resource<'static> = Resource::new("storage.k8s.io", "v1", "csidrivers", "CSIDriver", false);
const ATTACHMENTS: Resource<'static> =
    Resource::new("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", false);

/// Timeout for the initial sync of CSIDriver objects.
const CACHE_SYNC_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which the CSINode is compared with the drivers. A kubelet is not permitted to watch it.
const CSI_NODE_RESYNC: Duration = Duration::from_secs(600);
const CSI_NODE_RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));
/// Interval for drivers with `requiresRepublish`.
pub const REPUBLISH_PERIOD: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
struct Mounted {
    volume_spec: VolumeSpec,
    source: Source,
    republished: bool,
}

#[derive(Debug)]
pub struct CsiManager {
    client: Client,
    node: String,
    mounter: Mounter,
    objects: Informer,
    /// Keyed by pod UID and volume name.
    mounted: Mutex<HashMap<(String, String), Mounted>>,
    /// PVC watches for expandable volumes.
    claims: Mutex<HashMap<(String, String), ClaimWatch>>,
    /// Pods waiting for a driver to register.
    waiting: Mutex<BTreeSet<String>>,
    wake: mpsc::UnboundedSender<String>,
    /// What the Node and CSINode should say about the drivers. The lock serializes updates to both.
    published: tokio::sync::Mutex<node::Published>,
    /// Notified when a driver registers.
    driver_added: Notify,
}

impl CsiManager {
    /// Starts without drivers. `wake` receives the UIDs of pods that need another sync.
    pub fn new(client: Client, node: &str, root: &Path, wake: mpsc::UnboundedSender<String>) -> CsiManager {
        CsiManager {
            objects: Informer::start(client.with_watch_proxy(), DRIVERS, InformerParams::default()),
            client,
            node: node.to_owned(),
            mounter: Mounter::new(root.to_owned()),
            mounted: Mutex::default(),
            claims: Mutex::default(),
            waiting: Mutex::default(),
            wake,
            published: tokio::sync::Mutex::default(),
            driver_added: Notify::new(),
        }
    }

    /// Mounts a CSI volume, or returns `None` for other types. Idempotent.
    pub async fn mount(
        &self,
        pod: &Pod,
        volume: &Volume,
        pv: Option<&Value>,
        tokens: &TokenManager,
        in_use: &VolumesInUse,
    ) -> Result<Option<Source>, CsiError> {
        let Some(volume_spec) = plan::volume_spec(pod, volume, pv) else { return Ok(None) };
        let volume_spec = volume_spec?;
        let driver_spec = self.driver_spec(&volume_spec.driver).await?;
        driver_spec.check(&volume_spec)?;
        let key = (pod.metadata.uid.clone(), volume.name.clone());
        let before = self.mounted.lock().get(&key).filter(|m| m.volume_spec.handle == volume_spec.handle).cloned();
        if let Some(before) = before.as_ref().filter(|_| !driver_spec.republish) {
            return Ok(Some(before.source.clone()));
        }
        let driver = self.mounter.driver(&volume_spec.driver).inspect_err(|_| {
            self.waiting.lock().insert(key.0.clone());
        })?;
        let _announcement = if before.is_none() && driver_spec.attach_required && !volume_spec.inline {
            // `mount_args` checks this again after the report. The first check only spares the Node needless updates.
            self.attached(&volume_spec).await?;
            Some(in_use.announce(&plan::record(&volume_spec, &self.node).unique_name()).await?)
        } else {
            None
        };
        let group = pod.spec.security_context.fs_group.and_then(|g| u32::try_from(g).ok());
        let mount_args = self.mount_args(pod, &volume_spec, &driver_spec, &driver, group, tokens).await?;
        let block = mount_args.block;
        let paths = match self.mounter.mount(&driver, &key.0, mount_args).await {
            Ok(paths) => paths,
            // A failed republish leaves the existing mount in place.
            Err(error) => match before {
                Some(before) => {
                    tracing::warn!(pod = %pod.full_name(), volume = volume.name, %error, "failed to republish volume");
                    return Ok(Some(before.source));
                }
                None => return Err(error),
            },
        };
        let given =
            driver.supports(NodeCapability::VolumeMountGroup) || !plan::applies_fs_group(&volume_spec, &driver_spec);
        if let (None, Some(group), false) = (&before, group, given) {
            apply_fs_group(pod, paths.target.clone(), group).await?;
        }
        let source = if block { Source::Device(paths.target) } else { Source::Path(paths.target) };
        let republished = driver_spec.republish;
        self.mounted.lock().insert(key, Mounted { volume_spec, source: source.clone(), republished });
        Ok(Some(source))
    }

    async fn driver_spec(&self, driver: &str) -> Result<DriverSpec, CsiError> {
        if tokio::time::timeout(CACHE_SYNC_TIMEOUT, self.objects.synced()).await.is_err() {
            return Err(CsiError::DriversNotSynced);
        }
        Ok(DriverSpec::of(self.objects.get("", driver).as_deref()))
    }

    async fn mount_args(
        &self,
        pod: &Pod,
        volume_spec: &VolumeSpec,
        driver_spec: &DriverSpec,
        driver: &Driver,
        group: Option<u32>,
        tokens: &TokenManager,
    ) -> Result<MountArgs, CsiError> {
        let publish_context = if driver_spec.attach_required && !volume_spec.inline {
            self.attached(volume_spec).await?
        } else {
            HashMap::new()
        };
        let mut context = plan::context(pod, volume_spec, driver_spec);
        let mut publish_secrets = self.secret(volume_spec, plan::PUBLISH).await?;
        if !driver_spec.tokens.is_empty() {
            let mut all = Vec::new();
            for (audience, seconds) in &driver_spec.tokens {
                let (text, expires) = tokens.get_with_expiry(pod, audience, *seconds).await?;
                all.push((audience.clone(), text, expires));
            }
            driver_spec.pass_tokens(&all, &mut context, &mut publish_secrets);
        }
        Ok(MountArgs {
            record: plan::record(volume_spec, &self.node),
            block: volume_spec.block,
            read_only: volume_spec.read_only,
            capability: plan::capability(volume_spec, &driver.capabilities, group),
            publish_context,
            attributes: volume_spec.attributes.clone().into_iter().collect(),
            context,
            stage_secrets: self.secret(volume_spec, plan::STAGE).await?,
            publish_secrets,
            inline: volume_spec.inline,
        })
    }

    /// Returns the publish context, or fails if the volume is not attached yet.
    async fn attached(&self, volume_spec: &VolumeSpec) -> Result<HashMap<String, String>, CsiError> {
        let name = plan::attachment(volume_spec, &self.node);
        let found = self.client.get(ATTACHMENTS, None, &name).await;
        let found = found.map_err(|source| CsiError::GetAttachment { handle: volume_spec.handle.clone(), source })?;
        plan::publish_context(&found).map_err(|message| CsiError::NotAttached { name, message: message.to_owned() })
    }

    async fn secret(&self, volume_spec: &VolumeSpec, which: usize) -> Result<HashMap<String, String>, CsiError> {
        let Some((namespace, name)) = &volume_spec.secrets[which] else { return Ok(HashMap::new()) };
        let secret_error = |cause: SecretError| CsiError::Secret {
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            source: Box::new(cause),
        };
        let secret = self.client.get(resource::SECRETS, Some(namespace), name).await;
        let secret = secret.map_err(|e| secret_error(e.into()))?;
        let mut all = HashMap::new();
        for (key, value) in secret["data"].as_object().into_iter().flatten() {
            let bytes = base64::engine::general_purpose::STANDARD.decode(value.as_str().unwrap_or_default());
            let bytes = bytes.map_err(|source| secret_error(SecretError::NotBase64 { key: key.clone(), source }))?;
            let text =
                String::from_utf8(bytes).map_err(|e| SecretError::NotUtf8 { key: key.clone(), source: e.utf8_error() });
            all.insert(key.clone(), text.map_err(secret_error)?);
        }
        Ok(all)
    }

    /// Tears down all CSI volumes of a pod. Safe to retry.
    pub async fn release(&self, uid: &str) -> Result<(), CsiError> {
        self.mounter.release(uid).await?;
        self.mounted.lock().retain(|(pod, _), _| pod != uid);
        self.claims.lock().retain(|(pod, _), _| pod != uid);
        self.waiting.lock().remove(uid);
        Ok(())
    }

    /// Tears down the volumes for which [`VolumeData::is_network_volume`] holds, and keeps the pod's others. Safe to
    /// retry.
    pub async fn release_network_volumes(&self, uid: &str) -> Result<(), CsiError> {
        self.mounter.release_matching(uid, VolumeData::is_network_volume).await?;
        self.mounted.lock().retain(|(pod, _), mounted| pod != uid || !self.is_network_volume(mounted));
        Ok(())
    }

    fn is_network_volume(&self, mounted: &Mounted) -> bool {
        plan::record(&mounted.volume_spec, &self.node).is_network_volume()
    }

    pub fn republishes(&self, uid: &str) -> bool {
        self.mounted.lock().iter().any(|((pod, _), m)| pod == uid && m.republished)
    }

    /// Returns usage by volume name, omitting volumes whose driver reports none.
    pub async fn stats(&self, uid: &str) -> HashMap<String, Stats> {
        let mine: Vec<(String, Mounted)> = {
            let all = self.mounted.lock();
            all.iter().filter(|((pod, _), _)| pod == uid).map(|((_, v), m)| (v.clone(), m.clone())).collect()
        };
        let mut stats = HashMap::new();
        for (volume, mounted) in mine {
            let driver = self
                .mounter
                .driver(&mounted.volume_spec.driver)
                .ok()
                .filter(|d| d.supports(NodeCapability::GetVolumeStats));
            let Some(driver) = driver else { continue };
            let record = plan::record(&mounted.volume_spec, &self.node);
            let paths = self.mounter.paths(uid, &record, mounted.volume_spec.block);
            match driver.stats(&record.handle, &paths.target, &paths.staging).await {
                Ok(found) => drop(stats.insert(volume, found)),
                Err(error) => tracing::warn!(volume, %error, "failed to get CSI volume statistics"),
            }
        }
        stats
    }

    /// Keeps the drivers in the CSINode and on the Node that `nodes` watches, also after that Node was deleted or the
    /// store was restored. The CSINode is created even if no driver is registered.
    pub async fn keep_published(&self, nodes: &Informer) {
        let reconcile = |All| async move {
            if nodes.get("", &self.node).is_none() {
                return Ok(Action::AwaitChange);
            }
            let published = self.published.lock().await;
            let restored = node::restore(&self.client, &self.node, &published).await;
            restored.map_err(|error| controller::Error::Object(error.to_string()))?;
            Ok(Action::Requeue(CSI_NODE_RESYNC))
        };
        Controller::singleton("csi-node")
            .backoff(CSI_NODE_RETRY)
            .watches_changes(nodes, |change| node::may_undo_publication(change).then_some(All))
            .run(reconcile)
            .await;
    }

    async fn register_driver(&self, plugin: &Plugin) -> Result<(), CsiError> {
        let (driver, info) = Driver::connect(plugin).await?;
        {
            let mut published = self.published.lock().await;
            node::add(&self.client, &self.node, &driver.name, &info).await?;
            published.insert(driver.name.clone(), info);
        }
        self.mounter.add(driver.clone());
        self.driver_added.notify_one();
        for uid in std::mem::take(&mut *self.waiting.lock()) {
            let _ = self.wake.send(uid);
        }
        self.mounter.unstage_orphans(&driver).await;
        Ok(())
    }
}

async fn apply_fs_group(pod: &Pod, target: PathBuf, group: u32) -> Result<(), CsiError> {
    let on_root_mismatch = pod.spec.security_context.fs_group_change_policy.as_deref() == Some("OnRootMismatch");
    let target_path = path(&target);
    let apply = move || ownership::apply_fs_group(&target, group, on_root_mismatch);
    crate::blocking::on_own_thread("fs-group", apply)
        .await
        .map_err(|source| CsiError::FsGroup { path: target_path, source })
}

/// Registration handler for CSI plugins.
pub struct Registration(pub Arc<CsiManager>);

impl Handler for Registration {
    fn kind(&self) -> &'static str {
        "CSIPlugin"
    }

    fn register<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, Result<(), HandlerError>> {
        Box::pin(async { Ok(self.0.register_driver(plugin).await?) })
    }

    fn deregister<'a>(&'a self, plugin: &'a Plugin) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if !self.0.mounter.remove(&plugin.name, &plugin.endpoint) {
                return;
            }
            let mut published = self.0.published.lock().await;
            published.remove(&plugin.name);
            if let Err(error) = node::remove(&self.0.client, &self.0.node, &plugin.name).await {
                tracing::warn!(driver = plugin.name, %error, "failed to remove the CSI driver from the node");
            }
        })
    }
}
