//! Allocation of resource claims while a pod is bound. The claims are written before volumes and binding.

use std::collections::HashMap;
use std::sync::Arc;

use client::follow::Delta;

use super::Scheduler;
use super::informers::Update;
use crate::devices::{Reservation, ResourceClaim};
use crate::framework::ClusterEvent;
use crate::pod::Pod;
use crate::volumes::PodVolumes;

/// A pod whose claims are being written.
#[derive(Debug)]
struct ClaimWrite {
    pod: Arc<Pod>,
    reservations: Vec<Reservation>,
    /// Volumes that are to be bound afterwards.
    pod_volumes: Option<PodVolumes>,
}

/// All pods whose claims are being written, by uid.
#[derive(Debug, Default)]
pub struct ClaimWrites(HashMap<Arc<str>, ClaimWrite>);

impl Scheduler {
    pub(super) fn handle_device_update(&mut self, update: Update) {
        let devices = &mut self.cache.devices;
        match update {
            Update::ResourceSlice(Delta::Applied(slice)) => {
                devices.set_slice(&slice.metadata.name.clone(), Some(slice));
            }
            Update::ResourceSlice(Delta::Deleted(id)) => devices.set_slice(&id.name, None),
            Update::DeviceClass(Delta::Applied(class)) => devices.set_class(&class.metadata.name.clone(), Some(class)),
            Update::DeviceClass(Delta::Deleted(id)) => devices.set_class(&id.name, None),
            Update::ResourceClaim(Delta::Applied(claim)) => devices.set_claim(claim),
            Update::ResourceClaim(Delta::Deleted(id)) => devices.remove_claim(&id.namespace, &id.name),
            _ => return,
        }
        self.requeue_pods(ClusterEvent::Devices);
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
        self.claim_writes.0.insert(Arc::clone(&pod.uid), ClaimWrite { pod, reservations, pod_volumes });
    }

    pub(super) fn claims_written(&mut self, uid: &str) {
        if let Some(write) = self.claim_writes.0.remove(uid) {
            self.bind(write.pod, write.pod_volumes);
        }
    }

    /// Deallocates the claims of an unschedulable pod that no other pod uses: their devices may be on nodes where the
    /// pod does not fit any more.
    pub(super) fn deallocate_claims(&mut self, pod: &Arc<Pod>) {
        let devices = &self.cache.devices;
        let is_unshared =
            |claim: &&ResourceClaim| claim.is_allocated() && claim.reserved_for().all(|uid| *uid == *pod.uid);
        let claims: Vec<_> = devices.claims_of(pod).into_iter().filter(is_unshared).map(ResourceClaim::key).collect();
        if !claims.is_empty() {
            self.writer.deallocate_claims(pod, claims);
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
