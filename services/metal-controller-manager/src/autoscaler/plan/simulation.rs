//! Changes of the scheduler's cache that are taken back, which costs less than a copy of it.

use std::sync::Arc;

use scheduler_framework::cache::Cache;
use scheduler_framework::devices::Reservation;
use scheduler_framework::node::Node;
use scheduler_framework::objects::ResourceClaimObject;
use scheduler_framework::pod::Pod;
use scheduler_framework::volumes::PodVolumes;
use serde_json::Value;

enum Undo {
    Node(Arc<str>, Option<Arc<Node>>),
    Added(Arc<str>),
    Removed(Arc<Pod>),
    Assumed(PodVolumes, Vec<Reservation>),
    Released(Box<ResourceClaimObject>),
}

pub struct Simulation<'a> {
    pub cache: &'a mut Cache,
    log: Vec<Undo>,
}

impl<'a> Simulation<'a> {
    pub fn new(cache: &'a mut Cache) -> Self {
        Self { cache, log: Vec::new() }
    }

    /// Returns its slot.
    pub fn set_node(&mut self, node: &Arc<Node>) -> usize {
        self.log.push(Undo::Node(Arc::clone(&node.name), self.cache.set_node(Arc::clone(node))));
        self.cache.slot(&node.name).unwrap_or_default()
    }

    /// Gives a pod its node, volumes and devices, as the scheduler would.
    pub fn place(&mut self, pod: &Pod, slot: usize) {
        let node = Arc::clone(&self.cache.node_info(slot).node);
        let (volumes, devices) = (&mut self.cache.volumes, &mut self.cache.devices);
        if !pod.spec.volume_claims.is_empty() || !pod.resource_claims().is_empty() || devices.can_serve(pod) {
            let chosen =
                volumes.find_pod_volumes(&volumes.pod_volume_claims(pod).delay_binding, &node).unwrap_or_default();
            let reservations = devices.reservations(pod, &node).unwrap_or_default();
            volumes.assume(&chosen, &node.name);
            devices.assume(&reservations);
            self.log.push(Undo::Assumed(chosen, reservations));
        }
        self.cache.add_pod(Arc::new(pod.assigned_to(&node.name)));
        self.log.push(Undo::Added(Arc::clone(&pod.uid)));
    }

    /// Takes a pod from its node, and frees the devices that only it uses. Returns its successor.
    pub fn evict(&mut self, pod: &Pod) -> Pod {
        self.log.extend(self.cache.remove_pod(&pod.uid).map(Undo::Removed));
        let devices = &mut self.cache.devices;
        let own = devices.claims_of(pod).into_iter().filter(|it| it.reserved_for().all(|uid| uid == &*pod.uid));
        for claim in Vec::from_iter(own.map(|claim| claim.object.clone())) {
            devices.set_claim(ResourceClaimObject { status: Value::Null, ..claim.clone() });
            self.log.push(Undo::Released(Box::new(claim)));
        }
        if let Some(claim) = devices.stale_extended_claim(pod).map(|claim| claim.object.clone()) {
            devices.remove_claim(&claim.metadata.namespace, &claim.metadata.name);
            self.log.push(Undo::Released(Box::new(claim)));
        }
        Pod { node_name: "".into(), terminating: false, ..pod.clone() }
    }

    pub fn mark(&self) -> usize {
        self.log.len()
    }

    pub fn undo_to(&mut self, mark: usize) {
        for undo in self.log.drain(mark..).rev() {
            match undo {
                Undo::Node(_, Some(old)) => drop(self.cache.set_node(old)),
                Undo::Node(name, None) => self.cache.remove_node(&name),
                Undo::Added(uid) => drop(self.cache.remove_pod(&uid)),
                Undo::Removed(pod) => self.cache.add_pod(pod),
                Undo::Assumed(volumes, reservations) => {
                    self.cache.volumes.forget(&volumes);
                    self.cache.devices.forget(&reservations);
                }
                Undo::Released(claim) => self.cache.devices.set_claim(*claim),
            }
        }
    }
}
