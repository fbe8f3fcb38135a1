//! The scheduler cache: nodes with their pods as the informers show them, plus assumed pods and nominations.
//!
//! A pod is *assumed* on a node from the moment the node is selected until the informer shows the pod there or the
//! binding fails. This lets the next decision count the pod. A *nominated* pod is not bound yet, but other pods were
//! preempted on a node to make room for it.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use crate::budgets::DisruptionBudgets;
use crate::devices::Devices;
use crate::equivalence_cache::EquivalenceCache;
use crate::index::TopologyIndex;
use crate::node::{Node, NodeInfo};
use crate::objects::Labels;
use crate::pod::Pod;
use crate::topology::CountQuery;
use crate::volumes::Volumes;

/// State of the cluster that scheduling decisions read. One task owns the cache, so it needs no lock.
#[derive(Debug, Default)]
pub struct Cache {
    /// All nodes. The index of a node is called its *slot*, and stays the same while the node exists or has pods.
    nodes: Vec<NodeInfo>,
    /// Slots by node name.
    slots: HashMap<Arc<str>, usize>,
    free_slots: Vec<usize>,
    /// Result of [`Cache::order`]; empty if it has to be computed again.
    order: Vec<usize>,
    /// Maps the uid of each *assigned* pod to the slot of its node. A pod is assigned if it is bound or assumed.
    assigned: HashMap<Arc<str>, usize>,
    /// For each PersistentVolumeClaim, by namespace and name, the number of assigned pods that use it.
    claim_users: HashMap<(String, String), usize>,
    /// The uids of assumed pods.
    assumed: HashSet<Arc<str>>,
    /// Nominated pods by node name.
    nominated_pods: HashMap<Arc<str>, Vec<Arc<Pod>>>,
    /// Maps the uid of each nominated pod to the name of its node.
    nominated_nodes: HashMap<Arc<str>, Arc<str>>,
    namespaces: HashMap<Box<str>, Arc<Labels>>,
    index: TopologyIndex,
    /// For each image name, the number of nodes that have the image.
    image_nodes: HashMap<Box<str>, usize>,
    pub volumes: Volumes,
    pub devices: Devices,
    pub budgets: DisruptionBudgets,
    pub equivalence_cache: EquivalenceCache,
    /// Part of [`Cache::version`] that changes with nodes, pods and namespaces.
    version: u64,
    /// The highest [`NodeInfo::generation`] so far.
    generation: u64,
}

impl Cache {
    /// Returns the slots of existing nodes in evaluation order. The zones alternate, so that a search that stops early
    /// still sees nodes of every zone.
    pub fn order(&mut self) -> &[usize] {
        if self.order.is_empty() {
            let mut zones: BTreeMap<(&str, &str), VecDeque<(&str, usize)>> = BTreeMap::new();
            for (slot, info) in self.nodes.iter().enumerate().filter(|(_, info)| info.exists) {
                zones.entry(info.node.zone()).or_default().push_back((&info.node.name, slot));
            }
            // Sort each zone by node name, so that the order does not depend on when the nodes were added.
            for zone in zones.values_mut() {
                zone.make_contiguous().sort_unstable();
            }
            let mut order = Vec::new();
            // Each round takes one node from every zone, and drops the zones that have run out.
            while !zones.is_empty() {
                for zone in zones.values_mut() {
                    if let Some((_, slot)) = zone.pop_front() {
                        order.push(slot);
                    }
                }
                zones.retain(|_, zone| !zone.is_empty());
            }
            self.order = order;
        }
        &self.order
    }

    pub fn node_info(&self, slot: usize) -> &NodeInfo {
        &self.nodes[slot]
    }

    /// Runs a simulation that adds and removes pods on a node. The simulation must undo all its changes, because the
    /// node's generation is restored afterwards to keep cached results valid.
    pub fn simulate<T>(&mut self, slot: usize, simulation: impl FnOnce(&mut Cache) -> T) -> T {
        let generation = self.nodes[slot].generation;
        let version = self.version;
        let outcome = simulation(self);
        self.nodes[slot].generation = generation;
        self.version = version;
        outcome
    }

    /// Marks a node as changed, which invalidates the results that are cached for it.
    fn bump_generation(&mut self, slot: usize) {
        self.generation += 1;
        self.nodes[slot].generation = self.generation;
    }

    /// Finds the slot of an existing node.
    pub fn slot(&self, name: &str) -> Option<usize> {
        self.slots.get(name).copied().filter(|slot| self.nodes[*slot].exists)
    }

    /// Iterates over existing nodes in no particular order.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeInfo> + Clone {
        self.nodes.iter().filter(|info| info.exists)
    }

    pub fn assigned_pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.nodes.iter().flat_map(|info| &info.pods)
    }

    pub fn num_assigned_pods(&self) -> usize {
        self.assigned.len()
    }

    /// Number of assigned pods that use a PersistentVolumeClaim.
    pub fn claim_users(&self, namespace: &str, claim: &str) -> usize {
        self.claim_users.get(&(namespace.to_owned(), claim.to_owned())).copied().unwrap_or(0)
    }

    /// Returns the version of all state that decisions depend on. While the version is unchanged, the same pod gets the
    /// same result.
    pub fn version(&self) -> u64 {
        self.version + self.volumes.version() + self.devices.version()
    }

    /// Number of nodes that have an image.
    pub fn nodes_with_image(&self, image: &str) -> usize {
        self.image_nodes.get(image).copied().unwrap_or(0)
    }

    /// Labels of a namespace; none if it does not exist.
    pub fn namespace(&self, name: &str) -> Option<Arc<Labels>> {
        self.namespaces.get(name).cloned()
    }

    /// Stores the labels of a namespace; `None` deletes it.
    pub fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        let changed = match labels {
            Some(labels) => {
                let new = Arc::new(labels);
                let old = self.namespaces.insert(name.into(), Arc::clone(&new));
                old != Some(new)
            }
            None => self.namespaces.remove(name).is_some(),
        };
        if changed {
            self.index.invalidate_namespace_selectors();
            self.version += 1;
        }
    }

    pub fn index(&self) -> &TopologyIndex {
        &self.index
    }

    /// Makes the topology index count the pods that match these queries, before a decision reads the counts.
    pub fn ensure_counts(&mut self, queries: &[Arc<CountQuery>]) {
        let namespaces = &self.namespaces;
        self.index.ensure(queries, &self.nodes, &|name| namespaces.get(name).cloned());
    }

    /// Adds or updates a node and returns its previous state.
    pub fn set_node(&mut self, node: Arc<Node>) -> Option<Arc<Node>> {
        let slot = self.slot_for(&node.name);
        let info = &self.nodes[slot];
        let old = info.exists.then(|| Arc::clone(&info.node));
        if old.as_ref() == Some(&node) {
            return old;
        }
        self.version += 1;
        if old.as_ref().is_none_or(|old| old.zone() != node.zone()) {
            self.order.clear();
        }
        self.count_images(old.as_deref(), Some(&node));
        // The topology index depends on labels and taints. If they changed, subtract the old node from the index here,
        // and add the new node below.
        let affects_index = old.as_ref().is_none_or(|old| old.labels != node.labels || old.taints != node.taints);
        if affects_index {
            self.index_node(slot, -1);
        }
        self.bump_generation(slot);
        let info = &mut self.nodes[slot];
        info.exists = true;
        info.node = node;
        if affects_index {
            self.index_node(slot, 1);
        }
        old
    }

    /// Removes a node. Its pods stay in the cache until the informer removes them.
    pub fn remove_node(&mut self, name: &str) {
        let Some(slot) = self.slot(name) else { return };
        self.version += 1;
        self.order.clear();
        let node = Arc::clone(&self.nodes[slot].node);
        self.count_images(Some(&node), None);
        self.index_node(slot, -1);
        self.nodes[slot].exists = false;
        self.bump_generation(slot);
        self.free_if_unused(slot);
    }

    /// Updates `image_nodes` for a node that changes from `old` to `new`. `None` means that the node does not exist.
    fn count_images(&mut self, old: Option<&Node>, new: Option<&Node>) {
        for image in new.into_iter().flat_map(|node| node.images.keys()) {
            *self.image_nodes.entry(image.clone()).or_default() += 1;
        }
        for image in old.into_iter().flat_map(|node| node.images.keys()) {
            if let Some(count) = self.image_nodes.get_mut(image) {
                *count -= 1;
                if *count == 0 {
                    self.image_nodes.remove(image);
                }
            }
        }
    }

    /// Adds a node and its pods to the topology index if `sign` is 1, or subtracts them if `sign` is -1.
    fn index_node(&mut self, slot: usize, sign: i64) {
        let namespaces = &self.namespaces;
        self.index.update_node(&self.nodes[slot], sign, &|name| namespaces.get(name).cloned());
    }

    /// Adds or updates an assigned pod from the informer and returns its previous state. This confirms an assumed pod.
    pub fn set_pod(&mut self, pod: Arc<Pod>) -> Option<Arc<Pod>> {
        self.assumed.remove(&pod.uid);
        if let Some(slot) = self.assigned.get(&pod.uid).copied()
            && let Some(known) = self.nodes[slot].pods.iter_mut().find(|known| known.uid == pod.uid)
            && known.node_name == pod.node_name
            && Arc::ptr_eq(&known.spec, &pod.spec)
            && known.terminating == pod.terminating
        {
            // This is only a status update or a confirmed binding, so the requests and the index stay the same.
            let old = std::mem::replace(known, pod);
            self.bump_generation(slot);
            return Some(old);
        }
        let old = self.remove_pod(&pod.uid);
        self.add_pod(pod);
        old
    }

    /// Adds a pod to its node before the API server knows about the binding.
    pub fn assume_pod(&mut self, pod: Arc<Pod>) {
        self.assumed.insert(Arc::clone(&pod.uid));
        self.add_pod(pod);
    }

    /// Tells whether a pod has a node that the informer has not confirmed yet.
    pub fn is_assumed(&self, uid: &str) -> bool {
        self.assumed.contains(uid)
    }

    /// Removes a pod that was deleted, or whose binding failed.
    pub fn forget_pod(&mut self, uid: &str) -> Option<Arc<Pod>> {
        self.assumed.remove(uid);
        self.remove_pod(uid)
    }

    /// Removes a pod from its node, either permanently or as a step of [`Cache::simulate`].
    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<Pod>> {
        let slot = self.assigned.remove(uid)?;
        let pod = self.nodes[slot].remove_pod(uid)?;
        self.version += 1;
        self.bump_generation(slot);
        let namespaces = &self.namespaces;
        self.index.update_pod(&pod, slot, &self.nodes[slot], -1, &|name| namespaces.get(name).cloned());
        for (claim, _) in pod.volume_claims() {
            let key = (pod.spec.namespace.clone(), claim);
            if let Some(users) = self.claim_users.get_mut(&key) {
                *users -= 1;
                if *users == 0 {
                    self.claim_users.remove(&key);
                }
            }
        }
        self.free_if_unused(slot);
        Some(pod)
    }

    /// Adds a pod to the node in its `node_name`, either permanently or as a step of [`Cache::simulate`].
    pub fn add_pod(&mut self, pod: Arc<Pod>) {
        let slot = self.slot_for(&pod.node_name);
        self.version += 1;
        let namespaces = &self.namespaces;
        self.index.update_pod(&pod, slot, &self.nodes[slot], 1, &|name| namespaces.get(name).cloned());
        self.assigned.insert(Arc::clone(&pod.uid), slot);
        for (claim, _) in pod.volume_claims() {
            *self.claim_users.entry((pod.spec.namespace.clone(), claim)).or_default() += 1;
        }
        self.nodes[slot].add_pod(pod);
        self.bump_generation(slot);
    }

    pub fn nominated_pods(&self, node: &str) -> &[Arc<Pod>] {
        self.nominated_pods.get(node).map_or(&[], Vec::as_slice)
    }

    pub fn has_nominated_pods(&self) -> bool {
        !self.nominated_pods.is_empty()
    }

    /// Finds the node that a pod is nominated to, by uid of the pod.
    pub fn nominated_node(&self, uid: &str) -> Option<&Arc<str>> {
        self.nominated_nodes.get(uid)
    }

    /// Nominates a pod to a node. If `node` is empty, this only removes the pod's previous nomination.
    pub fn nominate(&mut self, pod: &Arc<Pod>, node: &str) {
        self.remove_nomination(&pod.uid);
        if !node.is_empty() {
            self.version += 1;
            let node: Arc<str> = node.into();
            self.nominated_nodes.insert(Arc::clone(&pod.uid), Arc::clone(&node));
            self.nominated_pods.entry(Arc::clone(&node)).or_default().push(Arc::new(pod.assigned_to(&node)));
            self.bump_generation_of(&node);
        }
    }

    pub fn remove_nomination(&mut self, uid: &str) {
        let Some(node) = self.nominated_nodes.remove(uid) else { return };
        self.version += 1;
        if let Some(pods) = self.nominated_pods.get_mut(&node) {
            pods.retain(|pod| &*pod.uid != uid);
            if pods.is_empty() {
                self.nominated_pods.remove(&node);
            }
        }
        self.bump_generation_of(&node);
    }

    fn bump_generation_of(&mut self, node: &str) {
        if let Some(slot) = self.slots.get(node).copied() {
            self.bump_generation(slot);
        }
    }

    /// Returns the slot of a node, and allocates a slot if the name is new.
    fn slot_for(&mut self, name: &Arc<str>) -> usize {
        if let Some(slot) = self.slots.get(name) {
            return *slot;
        }
        self.generation += 1;
        let node = Arc::new(Node { name: Arc::clone(name), ..Node::default() });
        let info = NodeInfo { node, generation: self.generation, ..NodeInfo::default() };
        let slot = self.free_slots.pop().unwrap_or(self.nodes.len());
        if slot == self.nodes.len() {
            self.nodes.push(info);
        } else {
            self.nodes[slot] = info;
        }
        self.slots.insert(Arc::clone(name), slot);
        slot
    }

    fn free_if_unused(&mut self, slot: usize) {
        let info = &self.nodes[slot];
        if !info.exists && info.pods.is_empty() && self.slots.remove(&info.node.name).is_some() {
            self.free_slots.push(slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::from_json;
    use serde_json::json;

    #[test]
    fn an_assumed_pod_is_counted_once_and_confirmed() {
        let mut cache = Cache::default();
        let node = |name: &str| Arc::new(Node { name: name.into(), ..Node::default() });
        cache.set_node(node("a"));
        let pod = |node: &str| {
            Arc::new(from_json(json!({"metadata": {"name": "p", "uid": "p"}, "spec": {"nodeName": node,
                "containers": [{"resources": {"requests": {"cpu": "1"}}}]}})))
        };
        cache.assume_pod(pod("a"));
        assert!(cache.is_assumed("p"));
        cache.set_pod(pod("a"));
        assert!(!cache.is_assumed("p"));
        assert_eq!(cache.nodes().next().unwrap().requested.milli_cpu, 1000);
        // The informer moves the pod to node b, for which no Node object exists.
        cache.set_pod(pod("b"));
        assert_eq!(cache.nodes().next().unwrap().requested.milli_cpu, 0);
        assert_eq!(cache.nodes().count(), 1, "b has no Node object, so it must not count as a node");
        cache.forget_pod("p");
        cache.remove_node("a");
        // The slots of both a and b are free again.
        assert!(cache.slots.is_empty() && cache.free_slots.len() == 2);
    }

    #[test]
    fn nodes_are_interleaved_by_zone() {
        let mut cache = Cache::default();
        for (name, zone) in [("a1", "a"), ("a2", "a"), ("a3", "a"), ("b1", "b")] {
            let labels = json!({"topology.kubernetes.io/zone": zone}).as_object().unwrap().clone();
            cache.set_node(Arc::new(Node { name: name.into(), labels, ..Node::default() }));
        }
        let order: Vec<usize> = cache.order().to_vec();
        let names: Vec<&str> = order.iter().map(|slot| &*cache.node_info(*slot).node.name).collect();
        assert_eq!(names, ["a1", "b1", "a2", "a3"]);
    }
}
