//! Allocation of resource claims while a pod is bound. The claims are written, and the binding conditions of their
//! devices awaited, before volumes and binding.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use super::Scheduler;
use scheduler_framework::devices::{DeviceBindingError, Reservation, ResourceClaim};
use scheduler_framework::framework::ClusterEvent;
use scheduler_framework::informers::Update;
use scheduler_framework::pod::Pod;
use scheduler_framework::volumes::PodVolumes;

/// A pod whose claims are being written.
#[derive(Debug)]
struct ClaimWrite {
    pod: Arc<Pod>,
    reservations: Vec<Reservation>,
    /// Volumes that are to be bound afterwards.
    pod_volumes: Option<PodVolumes>,
    /// Set once the claims are written, for the wait on binding conditions.
    deadline: Option<Instant>,
}

/// All pods whose claims are being written, by uid.
#[derive(Debug, Default)]
pub struct ClaimWrites(HashMap<Arc<str>, ClaimWrite>);

impl ClaimWrites {
    pub fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|write| write.deadline).min()
    }

    /// Forgets a deleted pod, unless its claims are still being written. The claim controller releases them.
    pub fn stop_waiting(&mut self, uid: &str) {
        if self.0.get(uid).is_some_and(|write| write.deadline.is_some()) {
            self.0.remove(uid);
        }
    }
}

impl Scheduler {
    pub(super) fn handle_device_update(&mut self, update: Update) {
        if !update.store(&mut self.cache) {
            return;
        }
        self.requeue_pods(ClusterEvent::Devices);
        self.check_device_bindings();
    }

    /// Assumes the allocations and writes them; the binding continues in [`Scheduler::claims_written`].
    pub(super) fn write_claims(
        &mut self,
        pod: Arc<Pod>,
        reservations: Vec<Reservation>,
        pod_volumes: Option<PodVolumes>,
    ) {
        self.cache.devices.assume(&reservations);
        self.writer.write_claims(&pod, &reservations);
        self.claim_writes.0.insert(Arc::clone(&pod.uid), ClaimWrite { pod, reservations, pod_volumes, deadline: None });
    }

    pub(super) fn claims_written(&mut self, uid: &str) {
        let Some(write) = self.claim_writes.0.get_mut(uid) else { return };
        let profile = self.profiles.get(&write.pod.spec.scheduler_name);
        write.deadline = Some(Instant::now() + profile.map(|own| own.device_binding_timeout).unwrap_or_default());
        self.check_device_binding(uid);
        if let Some(ClaimWrite { pod, .. }) = self.claim_writes.0.get(uid) {
            let message = format!("waiting for binding conditions for device on node {}", pod.node_name);
            self.writer.record_event(&pod.spec.scheduler_name, pod, "Normal", "BindingConditionsPending", message);
        }
    }

    pub(super) fn check_device_bindings(&mut self) {
        let waiting = self.claim_writes.0.iter().filter(|(_, write)| write.deadline.is_some());
        let waiting: Vec<Arc<str>> = waiting.map(|(uid, _)| Arc::clone(uid)).collect();
        waiting.iter().for_each(|uid| self.check_device_binding(uid));
    }

    /// Binds a pod whose devices are ready. If they will not be, it gives them up and is scheduled anew.
    fn check_device_binding(&mut self, uid: &str) {
        let Some(write) = self.claim_writes.0.get(uid) else { return };
        let keys = write.reservations.iter().map(|reservation| &reservation.key);
        let error =
            match keys.clone().try_fold(true, |all, key| Ok(self.cache.devices.is_ready_for_binding(key)? && all)) {
                Ok(true) => {
                    if let Some(write) = self.claim_writes.0.remove(uid) {
                        self.bind(write.pod, write.pod_volumes);
                    }
                    return;
                }
                Ok(false) if write.deadline.is_none_or(|deadline| Instant::now() < deadline) => return,
                Ok(false) => DeviceBindingError::Timeout,
                Err(error) => error,
            };
        let pod = Arc::clone(&write.pod);
        self.writer.release_claims(&pod, keys.cloned().collect());
        self.binding_failed(&pod, &error.to_string(), false);
    }

    /// Deallocates the claims of an unschedulable pod that no other pod uses: their devices may be on nodes where the
    /// pod does not fit any more. The claim for its extended resources is deleted.
    pub(super) fn deallocate_claims(&mut self, pod: &Arc<Pod>) {
        let devices = &self.cache.devices;
        let is_unshared =
            |claim: &&ResourceClaim| claim.is_allocated() && claim.reserved_for().all(|uid| *uid == *pod.uid);
        let claims: Vec<_> = devices.claims_of(pod).into_iter().filter(is_unshared).map(ResourceClaim::key).collect();
        if !claims.is_empty() {
            self.writer.release_claims(pod, claims);
        }
        let is_removable = |claim: &&ResourceClaim| {
            claim.is_owned_by(pod) && (claim.is_allocated() || claim.object.metadata.deletion_timestamp.is_none())
        };
        if let Some(claim) = devices.stale_extended_claim(pod).filter(is_removable) {
            self.writer.delete_extended_claim(pod, claim);
        }
    }

    /// Drops the assumed allocations of a pod whose binding failed. Other pods may wait for its devices or counters.
    pub(super) fn forget_claims(&mut self, uid: &str) {
        if let Some(write) = self.claim_writes.0.remove(uid) {
            self.cache.devices.forget(&write.reservations);
            self.requeue_pods(ClusterEvent::Devices);
        }
    }
}
