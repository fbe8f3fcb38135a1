//! The cluster as the autoscaler's plan sees it: the scheduler's own cache, on which the scheduler's filters can run,
//! and additional [`Facts`] that only the autoscaler needs. This module performs no I/O.
//!
//! A *sleeping* Machine is one that the autoscaler has powered off. It has no Node, but its `status.lastNode` records
//! the devices and the storage that the Node had. These *recorded* resources are added to the cache too.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::tree;
use client::follow::{Delta, Identity};
use scheduler_framework::cache::Cache;
use scheduler_framework::informers::Update;
use scheduler_framework::objects::{CapacityObject, CsiNodeObject, PodObject, SliceObject, SliceSpec};
use scheduler_framework::pod::Pod;
use scheduler_framework::spec::SpecInterner;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::kinds::{CachedMachine, Drainability, Index, NodeDetails, NodeResources, RecordedNode};

/// The generation that the recorded device pools of a sleeping Machine get in the cache. The scheduler only uses the
/// latest generation of a pool, so this hides any real ResourceSlices, and no device is counted twice.
const RECORDED_GENERATION: i64 = i64::MAX;

/// Tells how soon a change must lead to a pass, which is one run of the planner.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Urgency {
    Routine,
    /// A pod has become unschedulable, or a Node has registered that may lack the taints it had before its sleep.
    Urgent,
}

#[derive(Default)]
pub struct ClusterState {
    pub cache: Cache,
    pub facts: Facts,
    specs: SpecInterner,
    /// The Machines whose `status.lastNode` has been added to the cache, by name.
    recorded: HashMap<String, Arc<CachedMachine>>,
}

#[derive(Default)]
pub struct Facts {
    /// The Nodes, by name.
    pub nodes: BTreeMap<Arc<str>, NodeDetails>,
    /// How a drain treats each pod that has a node, by the pod's UID.
    pub drainability: HashMap<Arc<str>, Drainability>,
    /// The pods that the scheduler has marked as unschedulable, by UID.
    pub pending: HashMap<Arc<str>, Arc<Pod>>,
    /// One pod made from the template of each DaemonSet, by namespace. Each pod has the UID of its DaemonSet.
    pub daemon_pods: Index<Arc<Pod>>,
    /// The PodDisruptionBudgets, by namespace.
    pub budgets: Index<Budget>,
    /// The names of volumes and snapshots, by the node that stores them.
    pub local_volumes: Index<Box<str>>,
    /// The CSIStorageCapacities, by node.
    storage_capacities: Index<Value>,
    csi_nodes: HashMap<Box<str>, CsiNodeObject>,
}

/// The parts of a PodDisruptionBudget that the autoscaler reads.
#[derive(Clone)]
pub struct Budget {
    pub selector: LabelSelector,
    pub disruptions_allowed: i64,
}

impl Facts {
    /// Returns the devices and the storage that a node really offers now, without those from `status.lastNode`.
    pub fn node_resources<'a>(&'a self, cache: &'a Cache, node: &str) -> NodeResources<'a> {
        let mut slices = cache.devices.slices_of(node);
        slices.retain(|slice| slice.pool.generation != RECORDED_GENERATION);
        let capacities = self.storage_capacities.get(node).collect();
        NodeResources { slices, csi_node: self.csi_nodes.get(node), capacities }
    }

    /// Updates the facts about PodDisruptionBudgets and storage.
    fn apply(&mut self, update: &Update) {
        match update {
            Update::DisruptionBudget(Delta::Applied(object)) => {
                let selector = LabelSelector::from_object(&object.spec.selector);
                let budget = Budget {
                    selector: selector.unwrap_or_else(|_| LabelSelector::nothing()),
                    disruptions_allowed: object.status.disruptions_allowed,
                };
                self.budgets.set(&object.metadata.uid, vec![object.metadata.namespace.to_string()], &budget);
            }
            Update::PersistentVolume(Delta::Applied(volume)) => {
                let mut nodes = Vec::new();
                // A volume that was never claimed holds no data, and keeps no node awake.
                if volume.spec.claim_ref.is_some() {
                    let terms = tree::items(&volume.spec.node_affinity, &["required", "nodeSelectorTerms"]);
                    nodes = terms.iter().flat_map(selected_node_names).collect();
                }
                self.local_volumes.set(&volume.metadata.uid, nodes, &volume.metadata.name);
            }
            Update::StorageCapacity(Delta::Applied(object)) => {
                let capacity = json!({
                    "storageClassName": object.storage_class_name, "nodeTopology": object.node_topology,
                    "capacity": object.capacity, "maximumVolumeSize": object.maximum_volume_size,
                });
                self.storage_capacities.set(
                    &object.metadata.uid,
                    selected_node_names(&object.node_topology),
                    &capacity,
                );
            }
            Update::CsiNode(Delta::Applied(csi_node)) => {
                self.csi_nodes.insert(csi_node.metadata.name.clone(), csi_node.clone());
            }
            Update::DisruptionBudget(Delta::Deleted(deleted)) => self.budgets.remove(&deleted.uid),
            Update::PersistentVolume(Delta::Deleted(deleted)) => self.local_volumes.remove(&deleted.uid),
            Update::StorageCapacity(Delta::Deleted(deleted)) => self.storage_capacities.remove(&deleted.uid),
            Update::CsiNode(Delta::Deleted(deleted)) => {
                self.csi_nodes.remove(&deleted.name);
            }
            _ => {}
        }
    }
}

/// Returns all values that a label selector or a node selector term requires, as possible names of nodes. Each driver
/// for local storage has its own topology key, but all of them use the node's name as the value.
fn selected_node_names(selector: &Value) -> Vec<String> {
    let requirements =
        tree::items(selector, &["matchExpressions"]).iter().chain(tree::items(selector, &["matchFields"]));
    let listed = requirements
        .filter(|requirement| requirement["operator"] == "In")
        .flat_map(|requirement| tree::items(requirement, &["values"]));
    let equal = selector["matchLabels"].as_object().into_iter().flat_map(|labels| labels.values());
    listed.chain(equal).filter_map(Value::as_str).map(str::to_owned).collect()
}

impl ClusterState {
    pub fn apply(&mut self, update: Update) -> Urgency {
        self.facts.apply(&update);
        match update {
            Update::Pod(delta) => match *delta {
                Delta::Applied(object) => return self.set_pod(object),
                Delta::Deleted(deleted) => {
                    self.facts.pending.remove(&*deleted.uid);
                    self.facts.drainability.remove(&*deleted.uid);
                    self.cache.remove_pod(&deleted.uid);
                }
                Delta::Synced => {}
            },
            Update::Node(Delta::Applied(object)) => {
                let details = NodeDetails::from(object);
                self.cache.set_node(Arc::clone(&details.node));
                let previous = self.facts.nodes.insert(Arc::clone(&details.node.name), details);
                if previous.is_none() {
                    return Urgency::Urgent;
                }
            }
            Update::Node(Delta::Deleted(deleted)) => {
                self.cache.remove_node(&deleted.name);
                self.facts.nodes.remove(&*deleted.name);
            }
            Update::Namespace(Delta::Applied(namespace)) => {
                self.cache.set_namespace(&namespace.metadata.name, Some(namespace.metadata.labels));
            }
            Update::Namespace(Delta::Deleted(deleted)) => self.cache.set_namespace(&deleted.name, None),
            // All other kinds are stored in the scheduler's cache as they are.
            other => {
                let _ = other.store(&mut self.cache);
            }
        }
        Urgency::Routine
    }

    fn set_pod(&mut self, mut object: PodObject) -> Urgency {
        let drainability = Drainability::from(&object);
        // `Pod::read` keeps resource claims (in `unassigned`) only for a pod without a node. A simulated drain needs
        // the claims to place the pod's replacement, so the node name is removed here and restored below.
        let node_name = std::mem::take(&mut object.spec.node_name);
        let mut pod = Pod::read(object, &mut self.specs);
        let scheduled_condition = pod.unassigned.as_mut().and_then(|unassigned| unassigned.scheduled_condition.take());
        let was_pending = self.facts.pending.remove(&pod.uid).is_some();
        if !node_name.is_empty() {
            // Most pods have nothing in `unassigned` that a drain needs, and dropping it saves memory.
            if pod.resource_claims().is_empty() && pod.container_requests().is_empty() {
                pod.unassigned = None;
            }
            pod.node_name = node_name.into();
            self.facts.drainability.insert(Arc::clone(&pod.uid), drainability);
            self.cache.set_pod(Arc::new(pod));
            return Urgency::Routine;
        }
        let is_unschedulable = scheduled_condition.is_some_and(|condition| &*condition.reason == "Unschedulable");
        let is_daemon = matches!(drainability, Drainability::Daemon(_));
        let is_pending = is_unschedulable && !pod.terminating && !is_daemon;
        if !is_pending {
            return Urgency::Routine;
        }
        self.facts.pending.insert(Arc::clone(&pod.uid), Arc::new(pod));
        if was_pending { Urgency::Routine } else { Urgency::Urgent }
    }

    pub fn set_daemon_set(&mut self, daemon_set: Identity, mut template: PodObject) {
        // The API server defaults requests to limits in pods, but not in templates.
        for container in template.spec.containers.iter_mut().chain(&mut template.spec.init_containers) {
            for (name, limit) in std::mem::take(&mut container.resources.limits) {
                container.resources.requests.entry(name).or_insert(limit);
            }
        }
        template.metadata.namespace = daemon_set.namespace;
        template.metadata.uid = daemon_set.uid;
        // The same pod stands in for the DaemonSet on every node, so its node name is empty.
        let pod = Arc::new(Pod::read(template, &mut self.specs).assigned_to(""));
        self.facts.daemon_pods.set(&pod.uid, vec![pod.spec.namespace.clone()], &pod);
    }

    /// Makes the cache hold the devices and the storage from each Machine's `status.lastNode`, so that the scheduler's
    /// filters find them while the Machine sleeps.
    pub fn sync_recorded_resources(&mut self, machines: &[Arc<CachedMachine>]) {
        let mut previous = std::mem::take(&mut self.recorded);
        for machine in machines {
            let Some(last_node) = &machine.last_node else { continue };
            match previous.remove(machine.name()) {
                // The Machine has not changed since the last call.
                Some(old) if Arc::ptr_eq(&old, machine) => {}
                Some(old) => {
                    self.remove_recorded_resources(&old);
                    self.add_recorded_resources(machine.name(), last_node);
                }
                None => self.add_recorded_resources(machine.name(), last_node),
            }
            // The recorded volume limits are set in every pass, because adding or deleting the real CSINode overwrites
            // them.
            self.cache.volumes.set_limits(machine.name(), Some(&last_node.csi_node));
            self.recorded.insert(machine.name().to_owned(), Arc::clone(machine));
        }
        // The remaining Machines are gone or have lost their record, so the limits of the real CSINode apply again.
        for (name, old) in previous {
            self.remove_recorded_resources(&old);
            self.cache.volumes.set_limits(&name, self.facts.csi_nodes.get(name.as_str()));
        }
    }

    fn add_recorded_resources(&mut self, machine: &str, last_node: &RecordedNode) {
        for (index, text) in last_node.slices.iter().enumerate() {
            let Ok(mut spec) = serde_json::from_str::<SliceSpec>(text) else { continue };
            spec.pool.generation = RECORDED_GENERATION;
            let slice = SliceObject { spec, ..SliceObject::default() };
            self.cache.devices.set_slice(&recorded_name(machine, index), Some(slice));
        }
        for (index, capacity) in last_node.capacities.iter().enumerate() {
            let Ok(mut capacity) = CapacityObject::deserialize(capacity) else { continue };
            capacity.metadata.name = recorded_name(machine, index).into();
            self.cache.volumes.set_capacity(&capacity);
        }
    }

    fn remove_recorded_resources(&mut self, machine: &CachedMachine) {
        let Some(last_node) = &machine.last_node else { return };
        for index in 0..last_node.slices.len() {
            self.cache.devices.set_slice(&recorded_name(machine.name(), index), None);
        }
        for index in 0..last_node.capacities.len() {
            self.cache.volumes.remove_capacity("", &recorded_name(machine.name(), index));
        }
    }
}

/// Returns the name under which a recorded object is cached. No real object can have a slash in its name.
fn recorded_name(machine: &str, index: usize) -> String {
    format!("{machine}/{index}")
}
