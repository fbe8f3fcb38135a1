//! The cluster as the plan sees it: the scheduler's cache, and the facts that only the autoscaler needs. Pure.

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

use super::kinds::{CachedMachine, Drainability, Index, NodeDetails, NodeResources, RECORDED_GENERATION};

#[derive(Default)]
pub struct ClusterState {
    pub cache: Cache,
    pub facts: Facts,
    specs: SpecInterner,
    /// The Machines whose `lastNode` has its devices and storage in the cache, by name.
    shadows: HashMap<String, Arc<CachedMachine>>,
}

#[derive(Default)]
pub struct Facts {
    pub nodes: BTreeMap<Arc<str>, NodeDetails>,
    /// The pods with a node, and those that the scheduler has found none for, by UID.
    pub drainability: HashMap<Arc<str>, Drainability>,
    pub pending: HashMap<Arc<str>, Arc<Pod>>,
    /// A pod for each DaemonSet, with the UID of that, by namespace.
    pub daemons: Index<Arc<Pod>>,
    /// Selectors of PodDisruptionBudgets with the disruptions that they allow, by namespace.
    pub budgets: Index<(LabelSelector, i64)>,
    /// Names of volumes and snapshots, by the node that holds them.
    pub volumes: Index<Box<str>>,
    capacities: Index<Value>,
    csi_nodes: HashMap<Box<str>, CsiNodeObject>,
}

impl Facts {
    pub fn node_resources<'a>(&'a self, cache: &'a Cache, node: &str) -> NodeResources<'a> {
        let mut slices = cache.devices.slices_of(node);
        slices.retain(|slice| slice.pool.generation != RECORDED_GENERATION);
        NodeResources { slices, csi_node: self.csi_nodes.get(node), capacities: self.capacities.of(node).collect() }
    }

    fn note(&mut self, update: &Update) {
        match update {
            Update::DisruptionBudget(Delta::Applied(it)) => {
                let selector = LabelSelector::from_object(&it.spec.selector);
                let budget = (selector.unwrap_or_else(|_| LabelSelector::nothing()), it.status.disruptions_allowed);
                self.budgets.set(&it.metadata.uid, vec![it.metadata.namespace.to_string()], &budget);
            }
            Update::PersistentVolume(Delta::Applied(it)) => {
                let terms = tree::items(&it.spec.node_affinity, &["required", "nodeSelectorTerms"]).iter();
                let nodes = terms.filter(|_| it.spec.claim_ref.is_some()).flat_map(required_values).collect();
                self.volumes.set(&it.metadata.uid, nodes, &it.metadata.name);
            }
            Update::StorageCapacity(Delta::Applied(it)) => {
                let capacity = json!({"storageClassName": it.storage_class_name, "nodeTopology": it.node_topology,
                    "capacity": it.capacity, "maximumVolumeSize": it.maximum_volume_size});
                self.capacities.set(&it.metadata.uid, required_values(&it.node_topology), &capacity);
            }
            Update::CsiNode(Delta::Applied(it)) => drop(self.csi_nodes.insert(it.metadata.name.clone(), it.clone())),
            Update::DisruptionBudget(Delta::Deleted(id)) => self.budgets.remove(&id.uid),
            Update::PersistentVolume(Delta::Deleted(id)) => self.volumes.remove(&id.uid),
            Update::StorageCapacity(Delta::Deleted(id)) => self.capacities.remove(&id.uid),
            Update::CsiNode(Delta::Deleted(id)) => drop(self.csi_nodes.remove(&id.name)),
            _ => {}
        }
    }
}

/// Each local driver has its own topology key, but the value is the name of the node.
fn required_values(selector: &Value) -> Vec<String> {
    let tests = tree::items(selector, &["matchExpressions"]).iter().chain(tree::items(selector, &["matchFields"]));
    let listed = tests.filter(|test| test["operator"] == "In").flat_map(|test| tree::items(test, &["values"]));
    let equal = selector["matchLabels"].as_object().into_iter().flat_map(|labels| labels.values());
    listed.chain(equal).filter_map(Value::as_str).map(str::to_owned).collect()
}

impl ClusterState {
    /// Returns true for what must not wait: a new pending pod, and a new Node, which may lack its taints.
    pub fn apply(&mut self, update: Update) -> bool {
        self.facts.note(&update);
        match update {
            Update::Pod(delta) => match *delta {
                Delta::Applied(object) => return self.set_pod(object),
                Delta::Deleted(id) => {
                    self.facts.pending.remove(&*id.uid);
                    self.facts.drainability.remove(&*id.uid);
                    self.cache.remove_pod(&id.uid);
                }
                Delta::Synced => {}
            },
            Update::Node(Delta::Applied(object)) => {
                let facts = NodeDetails::from(object);
                self.cache.set_node(Arc::clone(&facts.node));
                return self.facts.nodes.insert(Arc::clone(&facts.node.name), facts).is_none();
            }
            Update::Node(Delta::Deleted(id)) => {
                self.cache.remove_node(&id.name);
                self.facts.nodes.remove(&*id.name);
            }
            Update::Namespace(Delta::Applied(it)) => {
                self.cache.set_namespace(&it.metadata.name, Some(it.metadata.labels))
            }
            Update::Namespace(Delta::Deleted(id)) => self.cache.set_namespace(&id.name, None),
            other => _ = other.store(&mut self.cache),
        }
        false
    }

    fn set_pod(&mut self, mut object: PodObject) -> bool {
        let resident = Drainability::from(&object);
        // Read without its node, it keeps the claims that a successor would need.
        let node = std::mem::take(&mut object.spec.node_name);
        let mut pod = Pod::read(object, &mut self.specs);
        let verdict = pod.unassigned.as_mut().and_then(|it| it.scheduled_condition.take());
        let was_pending = self.facts.pending.remove(&pod.uid).is_some();
        if !node.is_empty() {
            if pod.resource_claims().is_empty() && pod.container_requests().is_empty() {
                pod.unassigned = None;
            }
            pod.node_name = node.into();
            self.facts.drainability.insert(Arc::clone(&pod.uid), resident);
            self.cache.set_pod(Arc::new(pod));
            return false;
        }
        let is_unschedulable = verdict.is_some_and(|it| &*it.reason == "Unschedulable");
        let is_pending = is_unschedulable && !pod.terminating && !matches!(resident, Drainability::Daemon(_));
        self.facts.pending.extend(is_pending.then(|| (Arc::clone(&pod.uid), Arc::new(pod))));
        is_pending && !was_pending
    }

    pub fn set_daemon(&mut self, set: Identity, mut template: PodObject) {
        // The API server does this for pods, but not for templates.
        for container in template.spec.containers.iter_mut().chain(&mut template.spec.init_containers) {
            for (name, limit) in std::mem::take(&mut container.resources.limits) {
                container.resources.requests.entry(name).or_insert(limit);
            }
        }
        (template.metadata.namespace, template.metadata.uid) = (set.namespace, set.uid);
        let pod = Arc::new(Pod::read(template, &mut self.specs).assigned_to(""));
        self.facts.daemons.set(&pod.uid, vec![pod.spec.namespace.clone()], &pod);
    }

    /// Keeps the devices and storage of each `lastNode` in the cache, where the filters look for them.
    pub fn cast_shadows(&mut self, machines: &[Arc<CachedMachine>]) {
        let mut old = std::mem::take(&mut self.shadows);
        for (member, last) in machines.iter().filter_map(|it| Some((it, it.last_node.as_ref()?))) {
            let known = old.remove(member.name());
            if !known.as_ref().is_some_and(|known| Arc::ptr_eq(known, member)) {
                known.iter().for_each(|known| self.set_shadow(known, false));
                self.set_shadow(member, true);
            }
            // The real CSINode has the same key, and comes and goes.
            self.cache.volumes.set_limits(member.name(), Some(&last.csi_node));
            self.shadows.insert(member.name().to_owned(), Arc::clone(member));
        }
        for (name, member) in old {
            self.set_shadow(&member, false);
            self.cache.volumes.set_limits(&name, self.facts.csi_nodes.get(name.as_str()));
        }
    }

    fn set_shadow(&mut self, member: &CachedMachine, is_present: bool) {
        let Some(last) = &member.last_node else { return };
        // No real object has a slash in its name.
        let name = |index: usize| format!("{}/{index}", member.name());
        for (index, text) in last.slices.iter().enumerate() {
            let slice = serde_json::from_str(text).ok().filter(|_| is_present).map(|mut spec: SliceSpec| {
                spec.pool.generation = RECORDED_GENERATION;
                SliceObject { spec, ..SliceObject::default() }
            });
            self.cache.devices.set_slice(&name(index), slice);
        }
        for (index, capacity) in last.capacities.iter().enumerate() {
            self.cache.volumes.remove_capacity("", &name(index));
            if is_present && let Ok(mut capacity) = CapacityObject::deserialize(capacity) {
                capacity.metadata.name = name(index).into();
                self.cache.volumes.set_capacity(&capacity);
            }
        }
    }
}
