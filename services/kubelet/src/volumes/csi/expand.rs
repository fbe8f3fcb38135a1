//! Node-side expansion of CSI volumes: watches the claims of mounted volumes and carries out [`resize`].

use std::time::Duration;

use apimachinery::{meta, time};
use client::Patch;
use client::resource::{PERSISTENTVOLUMECLAIMS, PERSISTENTVOLUMES};
use controller::{Change, Informer, InformerParams};
use cri_api::csi::node_service_capability::rpc::Type as NodeCapability;
use cri_api::csi::{CapacityRange, NodeExpandVolumeRequest};
use daemon::backoff::Backoff;
use daemon::task;
use serde_json::Value;
use tokio::time::Instant;
use tonic::Code;

use super::driver::{Driver, path};
use super::error::CsiError;
use super::plan::VolumeSpec;
use super::resize::{self, Need};
use super::{CsiManager, plan};
use crate::pod::{Pod, Volume};
use crate::volumes::claim;

const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(120));

/// The claim of a mounted volume, and how its expansion has gone for this pod.
#[derive(Clone, Debug)]
pub(super) struct ClaimWatch {
    informer: Informer,
    /// The size that the volume had when this node last mounted or expanded it.
    known_bytes: i64,
    next: Attempt,
    backoff: Backoff,
    /// Set while the last attempt has ended with an error of the driver.
    was_refused: bool,
}

/// The time of the next look at the claim.
#[derive(Clone, Copy, Debug)]
enum Attempt {
    /// When the watch shows a need.
    OnChange,
    At(Instant),
    /// The volume cannot grow while this pod has it.
    Never,
}

/// A finished expansion.
#[derive(Debug)]
pub struct Expanded {
    pub claim: Value,
    /// The text of the events.
    pub message: String,
}

impl CsiManager {
    /// Expands a mounted volume if a resize is pending. The pod is woken for later resizes, and to retry a failure.
    pub async fn expand(&self, pod: &Pod, volume: &Volume) -> Result<Option<Expanded>, CsiError> {
        let key = (pod.metadata.uid.clone(), volume.name.clone());
        let Some(mounted) = self.mounted.lock().get(&key).cloned() else { return Ok(None) };
        let Some(name) = claim::name(pod, volume) else { return Ok(None) };
        let driver = self.mounter.driver(&mounted.volume_spec.driver).inspect_err(|_| {
            self.waiting.lock().insert(key.0.clone());
        });
        let Some(driver) = driver.ok().filter(|d| d.supports(NodeCapability::ExpandVolume)) else { return Ok(None) };
        let new_watch = || self.watch_claim(pod, &name, mounted.volume_spec.capacity);
        let mut watch = self.claims.lock().entry(key.clone()).or_insert_with(new_watch).clone();
        let is_due = match watch.next {
            Attempt::OnChange => {
                let claim = watch.informer.get(&pod.metadata.namespace, &name);
                claim.is_some_and(|claim| resize::need(&claim, watch.known_bytes).is_some())
            }
            Attempt::At(time) => time <= Instant::now(),
            Attempt::Never => false,
        };
        if !is_due {
            return Ok(None);
        }
        let outcome = self.try_expand(pod, &name, &driver, mounted.volume_spec, &mut watch).await;
        watch.was_refused = matches!(outcome, Err(CsiError::Expand { .. }));
        watch.next = match &outcome {
            Ok(_) => {
                watch.backoff = RETRY;
                Attempt::OnChange
            }
            Err(CsiError::ExpandReadOnly { .. }) => Attempt::Never,
            Err(CsiError::Expand { source, .. }) if source.code == Code::FailedPrecondition => Attempt::Never,
            Err(_) => Attempt::At(self.wake_after(pod, watch.backoff.next_delay())),
        };
        self.claims.lock().entry(key).and_modify(|known| *known = watch);
        match outcome {
            // Another pod of the volume, or the resizer, was faster.
            Err(CsiError::UpdateClaim { source, .. }) if source.is_conflict() => Ok(None),
            other => other,
        }
    }

    async fn try_expand(
        &self,
        pod: &Pod,
        name: &str,
        driver: &Driver,
        mut volume_spec: VolumeSpec,
        watch: &mut ClaimWatch,
    ) -> Result<Option<Expanded>, CsiError> {
        let namespace = &pod.metadata.namespace;
        let claim = self.client.get(PERSISTENTVOLUMECLAIMS, Some(namespace), name).await;
        let mut claim = claim.map_err(|source| CsiError::GetClaim {
            namespace: namespace.clone(),
            name: name.to_owned(),
            source: Box::new(source),
        })?;
        let Some(need) = resize::need(&claim, watch.known_bytes) else { return Ok(None) };
        let volume = volume_spec.name.clone();
        if volume_spec.read_only && !volume_spec.block {
            return Err(CsiError::ExpandReadOnly { volume });
        }
        let pv = self.client.get(PERSISTENTVOLUMES, None, &volume).await;
        let pv = pv.map_err(|source| CsiError::GetVolume { name: volume.clone(), source })?;
        volume_spec.capacity = plan::capacity(&pv);
        let request = self.expand_request(pod, driver, &volume_spec).await?;
        if let (Need::State, Some(patch)) = (need, resize::started(&claim)) {
            claim = self.patch_status(&claim, patch).await?;
        }
        if let Err(source) = driver.expand(request).await {
            // The user has asked for another size after a failure, which only the resizer can follow.
            let gives_up = watch.was_refused && resize::request(&claim) != Some(volume_spec.capacity);
            let text = format!("Expander.NodeExpand failed to expand the volume : {source}");
            let patch = resize::failed(&claim, source.code, &text, gives_up, &time::now_rfc3339());
            if let (Need::State, Some(patch)) = (need, patch)
                && let Err(error) = self.patch_status(&claim, patch).await
            {
                tracing::warn!(volume, %error, "failed to record a failed expansion");
            }
            return Err(CsiError::Expand { volume, source });
        }
        if need != Need::Shared {
            claim = self.patch_status(&claim, resize::finished(&claim, &pv)).await?;
        }
        watch.known_bytes = volume_spec.capacity.max(resize::capacity(&claim).unwrap_or(0));
        let message = format!("MountVolume.NodeExpandVolume succeeded for volume {volume:?} {}", self.node);
        Ok(Some(Expanded { claim, message }))
    }

    async fn expand_request(
        &self,
        pod: &Pod,
        driver: &Driver,
        volume_spec: &VolumeSpec,
    ) -> Result<NodeExpandVolumeRequest, CsiError> {
        let paths = self.mounter.paths(&pod.metadata.uid, &plan::record(volume_spec, &self.node), volume_spec.block);
        Ok(NodeExpandVolumeRequest {
            volume_id: volume_spec.handle.clone(),
            volume_path: path(&paths.target),
            // No limit: a driver may round the size up.
            capacity_range: Some(CapacityRange { required_bytes: volume_spec.capacity, limit_bytes: 0 }),
            staging_target_path: driver.staging(&paths.staging),
            volume_capability: Some(plan::capability(volume_spec, &driver.capabilities, None)),
            secrets: self.secret(volume_spec, plan::EXPAND).await?,
        })
    }

    async fn patch_status(&self, claim: &Value, patch: Value) -> Result<Value, CsiError> {
        let (namespace, name) = (meta::namespace(claim), meta::name(claim));
        let patch = Patch::Merge(patch);
        let patched = self.client.patch(PERSISTENTVOLUMECLAIMS, Some(namespace), name, Some("status"), &patch).await;
        patched.map_err(|source| CsiError::UpdateClaim {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            source: Box::new(source),
        })
    }

    /// Returns the time at which the pod is woken.
    fn wake_after(&self, pod: &Pod, delay: Duration) -> Instant {
        let time = Instant::now() + delay;
        let wake = self.wake.clone();
        let uid = pod.metadata.uid.clone();
        tokio::spawn(task::finite("expansion retry", async move {
            tokio::time::sleep_until(time).await;
            let _ = wake.send(uid);
        }));
        time
    }

    /// The first attempt does not wait for the watch, so that a volume that was grown while no pod used it has its new
    /// size before the containers start.
    fn watch_claim(&self, pod: &Pod, name: &str, known_bytes: i64) -> ClaimWatch {
        let params = InformerParams {
            namespace: Some(pod.metadata.namespace.clone()),
            field_selector: format!("metadata.name={name}"),
            ..InformerParams::default()
        };
        let informer = Informer::start(self.client.clone(), PERSISTENTVOLUMECLAIMS, params);
        let mut changes = informer.subscribe();
        let wake = self.wake.clone();
        let uid = pod.metadata.uid.clone();
        // The task exits when the informer is dropped with the pod's volumes.
        tokio::spawn(task::finite("claim events", async move {
            while let Some(change) = changes.recv().await {
                if matches!(&change, Change::Applied { new, .. } if resize::need(new, known_bytes).is_some()) {
                    let _ = wake.send(uid.clone());
                }
            }
        }));
        ClaimWatch { informer, known_bytes, next: Attempt::At(Instant::now()), backoff: RETRY, was_refused: false }
    }
}
