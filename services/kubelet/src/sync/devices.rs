//! Makes a pod wait for device plugins and DRA drivers, and reports the health of its devices.

use std::sync::Arc;
use std::time::Duration;

use daemon::task;
use tokio_util::task::AbortOnDropHandle;

use super::PodSync;
use super::error::SyncError;
use crate::allocation::claims::{Prefetched, has_lost_own_claim};
use crate::allocation::error::DraError;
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

    /// Reads the claims of a pod that is about to start for the first time. Others must not wait for the API server.
    pub(super) async fn prefetch_claims(&self, pod: &Pod) -> Prefetched {
        let is_new = !self.admitted && pod.status["startTime"].is_null();
        if is_new { self.shared.claims.prefetch(pod).await } else { Prefetched::new() }
    }

    /// Prepares the pod's claims, and meanwhile the rest of it. Returns a delay if the claims are to be retried.
    ///
    /// Only a new sandbox has to wait for plugins and drivers: after a reboot, devices are unusable until these have
    /// set them up again. A running pod has its devices, and its containers must still be restarted. Its
    /// claims are prepared again only if the checkpoint has lost them.
    pub(super) async fn prepare_with_devices(
        &mut self,
        pod: &Arc<Pod>,
        is_new_sandbox: bool,
        fetched: Prefetched,
    ) -> Result<Option<Duration>, SyncError> {
        if is_new_sandbox {
            self.check_device_plugins(pod)?;
        }
        if pod.spec.resource_claims.is_empty() || (!is_new_sandbox && self.shared.claims.has_prepared(pod)) {
            return self.prepare(pod).await.map(|()| None);
        }
        // In a task of its own, since directories and volumes are made by calls that block.
        let claims = Arc::clone(&self.shared.claims);
        let own = Arc::clone(pod);
        let claims =
            AbortOnDropHandle::new(tokio::spawn(task::isolated(async move { claims.prepare(&own, fetched).await })));
        // The runtime would otherwise keep the new task for this thread, until after those calls.
        tokio::task::yield_now().await;
        let rest = self.prepare(pod).await;
        let claims = claims.await.map_err(DraError::Interrupted).flatten();
        let retry = self.report_claims(pod, claims, is_new_sandbox)?;
        rest.map(|()| retry)
    }

    fn report_claims(
        &mut self,
        pod: &Pod,
        prepared: Result<(), DraError>,
        is_new_sandbox: bool,
    ) -> Result<Option<Duration>, SyncError> {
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
                tracing::info!(pod = %pod.full_name(), %error, "failed to prepare the devices of a running pod again");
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
