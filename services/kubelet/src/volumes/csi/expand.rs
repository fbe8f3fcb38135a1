//! Node-side expansion of CSI volumes.

use client::{Informer, InformerParams, Patch, resource};
use cri_api::csi::node_service_capability::rpc::Type as NodeCapability;
use cri_api::csi::{CapacityRange, NodeExpandVolumeRequest};
use daemon::task;
use serde_json::{Value, json};

use super::driver::path;
use super::error::CsiError;
use super::{CsiManager, plan};
use crate::pod::{Pod, Volume};
use crate::volumes::claim;

impl CsiManager {
    /// Watches a mounted volume's PVC and expands the file system when a resize is pending.
    pub async fn expand(&self, pod: &Pod, volume: &Volume) -> Result<(), CsiError> {
        let key = (pod.metadata.uid.clone(), volume.name.clone());
        let Some(mounted) = self.mounted.lock().get(&key).cloned() else { return Ok(()) };
        let Some(name) = claim::name(pod, volume) else { return Ok(()) };
        let driver =
            self.mounter.driver(&mounted.volume_spec.driver).ok().filter(|d| d.supports(NodeCapability::ExpandVolume));
        let Some(driver) = driver else { return Ok(()) };
        let namespace = &pod.metadata.namespace;
        let informer = self
            .claims
            .lock()
            .entry(key)
            .or_insert_with_key(|(uid, _)| self.watch_claim(uid, namespace, &name))
            .clone();
        let Some(claim) = informer.get(namespace, &name).filter(|c| is_resize_pending(c)) else { return Ok(()) };
        let pv = self.client.get(resource::PERSISTENTVOLUMES, None, &mounted.volume_spec.name).await;
        let pv = pv.map_err(|source| CsiError::GetVolume { name: mounted.volume_spec.name.clone(), source })?;
        let Some(volume_spec) = plan::volume_spec(pod, volume, Some(&pv)) else { return Ok(()) };
        let volume_spec = volume_spec?;
        let record = plan::record(&volume_spec, &self.node);
        let paths = self.mounter.paths(&pod.metadata.uid, &record, volume_spec.block);
        let size = CapacityRange { required_bytes: volume_spec.capacity, limit_bytes: volume_spec.capacity };
        let request = NodeExpandVolumeRequest {
            volume_id: volume_spec.handle.clone(),
            volume_path: path(&paths.target),
            capacity_range: Some(size),
            staging_target_path: driver.staging(&paths.staging),
            volume_capability: Some(plan::capability(&volume_spec, &driver.capabilities, None)),
            secrets: self.secret(&volume_spec, plan::EXPAND).await?,
        };
        driver
            .expand(request)
            .await
            .map_err(|e| CsiError::Expand { volume: volume.name.clone(), source: Box::new(e) })?;
        let patch = Patch::Merge(resized_status(&claim, &pv));
        let claims = resource::PERSISTENTVOLUMECLAIMS;
        let patched = self.client.patch(claims, Some(namespace), &name, Some("status"), &patch).await;
        patched.map(drop).map_err(|e| CsiError::UpdateClaim {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            source: Box::new(e),
        })
    }

    fn watch_claim(&self, uid: &str, namespace: &str, name: &str) -> Informer {
        let params = InformerParams {
            namespace: Some(namespace.to_owned()),
            field_selector: format!("metadata.name={name}"),
            ..InformerParams::default()
        };
        let informer = Informer::start(self.client.clone(), resource::PERSISTENTVOLUMECLAIMS, params);
        let mut changes = informer.subscribe();
        let wake = self.wake.clone();
        let uid = uid.to_owned();
        // The task exits when the informer is dropped with the pod's volumes.
        tokio::spawn(task::finite("claim events", async move {
            while let Some(change) = changes.recv().await {
                if is_resize_pending(change.object()) {
                    let _ = wake.send(uid.clone());
                }
            }
        }));
        informer
    }
}

fn is_resize_pending(claim: &Value) -> bool {
    let status = &claim["status"];
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let phase = status["allocatedResourceStatuses"]["storage"].as_str().unwrap_or_default();
    conditions.any(|c| c["type"] == "FileSystemResizePending" && c["status"] == "True")
        || matches!(phase, "NodeResizePending" | "NodeResizeInProgress")
}

/// Builds the PVC status patch for a completed resize.
fn resized_status(claim: &Value, pv: &Value) -> Value {
    let conditions = claim["status"]["conditions"].as_array().into_iter().flatten();
    let over = |c: &&Value| !matches!(c["type"].as_str(), Some("FileSystemResizePending" | "Resizing"));
    json!({"status": {
        "capacity": {"storage": pv["spec"]["capacity"]["storage"]},
        "conditions": conditions.filter(over).collect::<Vec<_>>(),
        "allocatedResourceStatuses": null,
    }})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_resize_updates_the_claim_status() {
        let condition = |kind: &str| json!({"type": kind, "status": "True"});
        let claim = json!({"status": {"conditions": [condition("FileSystemResizePending"), condition("Other")]}});
        assert!(
            is_resize_pending(&claim) && !is_resize_pending(&json!({"status": {"conditions": [condition("Other")]}}))
        );
        assert!(is_resize_pending(&json!({"status": {"allocatedResourceStatuses": {"storage": "NodeResizePending"}}})));
        let patch = resized_status(&claim, &json!({"spec": {"capacity": {"storage": "2Gi"}}}));
        assert_eq!(patch["status"]["capacity"]["storage"], "2Gi");
        assert_eq!(patch["status"]["conditions"], json!([condition("Other")]));
    }
}
