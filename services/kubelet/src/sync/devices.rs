//! Makes a pod wait for device plugins and DRA drivers, and reports the health of its devices.

use std::time::Duration;

use super::PodSync;
use super::error::SyncError;
use crate::allocation::claims::has_lost_own_claim;
use crate::allocation::health::ContainerHealth;
use crate::pod::Pod;
use crate::status::compute::PodFailure;

/// Delay before the claims of a running pod are prepared again after a failure.
const RETRY: Duration = Duration::from_secs(10);

impl PodSync {
    /// Fails, to be retried, while a device plugin of the pod is expected back.
    pub(super) fn check_device_plugins(&self, pod: &Pod) -> Result<(), SyncError> {
        let checked = self.shared.allocation.devices.check_plugins(pod);
        checked.map_err(|e| self.failed(pod, "DevicePluginNotReady", SyncError::DevicePlugin(e)))
    }

    /// Prepares the pod's claims, and returns a delay if that is to be retried.
    ///
    /// Only a new sandbox has to wait for plugins and drivers: after a reboot, devices are unusable until these have
    /// set them up again. A running pod has its devices, and its containers must still be restarted. Its
    /// claims are prepared again only if the checkpoint has lost them.
    pub(super) async fn prepare_devices(
        &mut self,
        pod: &Pod,
        is_new_sandbox: bool,
    ) -> Result<Option<Duration>, SyncError> {
        if is_new_sandbox {
            self.check_device_plugins(pod)?;
        } else if self.shared.claims.has_prepared(pod) {
            return Ok(None);
        }
        let prepared = self.shared.claims.prepare(pod).await;
        match prepared {
            Ok(()) => Ok(None),
            Err(error) if is_new_sandbox => {
                if has_lost_own_claim(pod, &error) {
                    let message = format!("Pod was rejected: {error}");
                    self.fail(PodFailure { reason: "UnexpectedAdmissionError".into(), message, disruption: false });
                }
                Err(self.failed(pod, "FailedPrepareDynamicResources", SyncError::PrepareResources(error)))
            }
            Err(error) => {
                tracing::info!(pod = %pod.full_name(), %error, "failed to prepare the claims of a running pod again");
                Ok(Some(RETRY))
            }
        }
    }

    pub(super) fn device_health(&self, pod: &Pod, container: &str) -> ContainerHealth {
        let mut health = self.shared.allocation.devices.health(&pod.metadata.uid, container);
        health.append(&mut self.shared.claims.health(pod, container));
        health
    }
}
