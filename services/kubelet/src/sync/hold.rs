//! Holds pods back in a restore [`drill`].

use super::PodSync;
use super::error::SyncError;
use crate::drill;
use crate::pod::Pod;
use crate::resources::CpuQuotaPolicy;
use crate::status::{compute, overlay};

impl PodSync {
    /// Returns true, after publishing why, if the pod must not start. A pod that has started on this node goes on.
    ///
    /// The list of namespaces is a flag, so a held pod starts when the kubelet is restarted with another list.
    pub(super) async fn hold_for_drill(&mut self, pod: &Pod) -> Result<bool, SyncError> {
        let is_held = self.shared.drill.as_ref().is_some_and(|drill| drill.holds(pod));
        if !is_held || self.admitted || self.failure.is_some() {
            return Ok(false);
        }
        let observed = self.shared.cri.observe(&pod.metadata.uid).await?;
        if !observed.sandboxes.is_empty() || !observed.containers.is_empty() {
            return Ok(false);
        }
        if self.is_new() {
            self.shared.event(pod, false, drill::HELD, drill::message(pod));
        }
        let mut current = pod.clone();
        current.status = overlay(&pod.status, self.published.as_ref());
        let status = drill::held_status(&compute::Input {
            pod: &current,
            observed: &observed,
            probe_results: &self.probes.probe_results(),
            waiting: &self.waiting,
            messages: &self.messages,
            terminal: false,
            failure: None,
            host_ips: &self.shared.host_ips,
            resize: &self.resize,
            quota_policy: CpuQuotaPolicy::of(&self.shared.config),
            recursive_read_only: false,
            now: &apimachinery::time::now_rfc3339(),
        });
        self.published = Some(status.clone());
        self.shared.status_manager.publish(pod, status);
        Ok(true)
    }
}
