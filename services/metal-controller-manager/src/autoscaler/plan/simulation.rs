//! Simulates scheduling decisions by changing the scheduler's cache in place, with an undo log. That is much cheaper
//! than copying the cache for each pass.
//!
//! A *slot* is the index of a node in that cache.

use std::sync::Arc;

use scheduler_framework::cache::Cache;
use scheduler_framework::devices::Reservation;
use scheduler_framework::node::Node;
use scheduler_framework::objects::ResourceClaimObject;
use scheduler_framework::pod::Pod;
use scheduler_framework::volumes::PodVolumes;
use serde_json::Value;

/// An entry of the undo log. It holds what is needed to revert the change.
enum Change {
    NodeSet { name: Arc<str>, previous: Option<Arc<Node>> },
    PodAdded { uid: Arc<str> },
    PodRemoved(Arc<Pod>),
    ResourcesAssumed { volumes: PodVolumes, devices: Vec<Reservation> },
    ClaimReleased(Box<ResourceClaimObject>),
}

pub struct Simulation<'a> {
    pub cache: &'a mut Cache,
    undo_log: Vec<Change>,
}

impl<'a> Simulation<'a> {
    pub fn new(cache: &'a mut Cache) -> Self {
        Self { cache, undo_log: Vec::new() }
    }

    /// Adds or replaces a node, and returns its slot.
    pub fn set_node(&mut self, node: &Arc<Node>) -> usize {
        let previous = self.cache.set_node(Arc::clone(node));
        self.undo_log.push(Change::NodeSet { name: Arc::clone(&node.name), previous });
        self.cache.slot(&node.name).unwrap_or_default()
    }

    /// Assigns a pod to the node in `slot`, and reserves its volumes and devices as the scheduler would.
    pub fn place(&mut self, pod: &Pod, slot: usize) {
        let node = Arc::clone(&self.cache.node_info(slot).node);
        let Cache { volumes, devices, .. } = &mut *self.cache;
        // `can_serve` is true for a pod whose extended resources a DeviceClass provides.
        if !pod.spec.volume_claims.is_empty() || !pod.resource_claims().is_empty() || devices.can_serve(pod) {
            let chosen_volumes =
                volumes.find_pod_volumes(&volumes.pod_volume_claims(pod).delay_binding, &node).unwrap_or_default();
            let reservations = devices.reservations(pod, &node).unwrap_or_default();
            volumes.assume(&chosen_volumes, &node.name);
            devices.assume(&reservations);
            self.undo_log.push(Change::ResourcesAssumed { volumes: chosen_volumes, devices: reservations });
        }
        self.cache.add_pod(Arc::new(pod.assigned_to(&node.name)));
        self.undo_log.push(Change::PodAdded { uid: Arc::clone(&pod.uid) });
    }

    /// Removes a pod from its node, and frees the devices that no other pod uses. Returns the unscheduled pod that its
    /// controller would create as a replacement.
    pub fn evict(&mut self, pod: &Pod) -> Pod {
        if let Some(removed) = self.cache.remove_pod(&pod.uid) {
            self.undo_log.push(Change::PodRemoved(removed));
        }
        let devices = &mut self.cache.devices;
        let exclusive_claims: Vec<ResourceClaimObject> = devices
            .claims_of(pod)
            .into_iter()
            .filter(|claim| claim.reserved_for().all(|uid| uid == &*pod.uid))
            .map(|claim| claim.object.clone())
            .collect();
        for claim in exclusive_claims {
            // A claim without a status is unallocated.
            devices.set_claim(ResourceClaimObject { status: Value::Null, ..claim.clone() });
            self.undo_log.push(Change::ClaimReleased(Box::new(claim)));
        }
        // The claim that the scheduler has generated for the pod's extended resources is deleted with the pod.
        if let Some(claim) = devices.stale_extended_claim(pod).map(|claim| claim.object.clone()) {
            devices.remove_claim(&claim.metadata.namespace, &claim.metadata.name);
            self.undo_log.push(Change::ClaimReleased(Box::new(claim)));
        }
        Pod { node_name: "".into(), terminating: false, ..pod.clone() }
    }

    /// Returns a position for [`Self::roll_back_to`]. Position 0 is the start of the simulation.
    pub fn checkpoint(&self) -> usize {
        self.undo_log.len()
    }

    pub fn roll_back_to(&mut self, checkpoint: usize) {
        for change in self.undo_log.drain(checkpoint..).rev() {
            match change {
                Change::NodeSet { previous: Some(previous), .. } => drop(self.cache.set_node(previous)),
                Change::NodeSet { name, previous: None } => self.cache.remove_node(&name),
                Change::PodAdded { uid } => drop(self.cache.remove_pod(&uid)),
                Change::PodRemoved(pod) => self.cache.add_pod(pod),
                Change::ResourcesAssumed { volumes, devices } => {
                    self.cache.volumes.forget(&volumes);
                    self.cache.devices.forget(&devices);
                }
                Change::ClaimReleased(claim) => self.cache.devices.set_claim(*claim),
            }
        }
    }
}
