//! The scheduler's cache of PersistentVolumes, claims and other storage objects, and its choice of volumes for a pod.
//!
//! A claim whose StorageClass has the binding mode WaitForFirstConsumer is bound only when its pod has a node: to an
//! existing volume that the node can reach (*static binding*), or to one that is provisioned for the node (*dynamic
//! provisioning*). Selected volumes are assumed to be bound until the informers confirm it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use apimachinery::selector::LabelSelector;
use apimachinery::tree;
use component_helpers::node_affinity::NodeSelector;
use component_helpers::resource::quantity;
use component_helpers::storage::{self, BIND_COMPLETED};
use serde_json::Value;

use crate::node::Node;
use crate::objects::{CapacityObject, ClaimObject, ClassObject, CsiDriverSpec, CsiNodeObject, Meta, VolumeObject};
use crate::pod::Pod;
use crate::selectors::label;
use crate::storage_capacity::StorageCapacities;

/// Annotation of claims that tells provisioners for which node to create the volume.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const NO_PROVISIONER: &str = "kubernetes.io/no-provisioner";

/// Namespace and name of a claim.
pub type ClaimKey = (Box<str>, Box<str>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimState {
    Bound,
    /// Unbound; the scheduler selects the volume together with the node.
    DelayBinding,
    /// Unbound, and the volume controller has to bind it before the pod can be scheduled.
    Immediate,
}

/// A pod's existing claims, grouped by state; upstream's `PodVolumeClaims`.
pub struct PodVolumeClaims<'a> {
    /// Volumes of the bound claims; `None` if the volume does not exist.
    pub bound: Vec<Option<&'a Volume>>,
    /// The unbound claims, sorted by requested size in ascending order.
    pub delay_binding: Vec<UnboundClaim<'a>>,
}

/// A claim that waits for a node, with the data that does not depend on the node computed in advance.
pub struct UnboundClaim<'a> {
    key: ClaimKey,
    object: &'a ClaimObject,
    bytes: i64,
    /// The node for which a volume is already being provisioned.
    selected_node: Option<&'a str>,
    /// The existing volumes that the claim could be bound to, the smallest first.
    matching: Vec<&'a Volume>,
}

/// The reason why a node has no volume for an unbound claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    NoVolume,
    NotEnoughSpace,
}

/// Decisions about a pod's unbound claims, to be written before the pod is bound; upstream's `PodVolumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodVolumes {
    /// Each entry has the name of an existing volume and the claim to bind it to.
    pub static_bindings: Vec<(Box<str>, ClaimKey)>,
    /// Claims for which volumes are provisioned.
    pub dynamic_provisions: Vec<ClaimKey>,
}

/// The resource versions that resulted from writing a [`PodVolumes`]. A cached object with an older version does not
/// reflect the write yet.
#[derive(Clone, Debug, Default)]
pub struct WrittenVersions {
    /// One version for each entry of `static_bindings`, in the same order.
    pub volumes: Vec<u64>,
    /// One version for each entry of `dynamic_provisions`, in the same order.
    pub claims: Vec<u64>,
}

/// A reason why claims will not be bound on the selected node, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BindingError {
    #[error("persistentvolumeclaim {0:?} not found")]
    ClaimNotFound(Box<str>),
    #[error("persistentvolume {0:?} not found")]
    VolumeNotFound(Box<str>),
    #[error("ClaimRef got reset for pv {0:?}")]
    ClaimRefReset(Box<str>),
    #[error("provisioning failed for PVC {0:?}")]
    ProvisioningFailed(Box<str>),
    #[error("pv {volume:?} node affinity doesn't match node {node:?}")]
    NodeAffinity { volume: Box<str>, node: Box<str> },
    #[error("node {0:?} not found")]
    NodeNotFound(Box<str>),
    #[error("timed out waiting for the condition")]
    Timeout,
}

/// All storage objects that scheduling depends on.
#[derive(Debug, Default)]
pub struct Volumes {
    claims: HashMap<ClaimKey, ClaimObject>,
    volumes: HashMap<Box<str>, Volume>,
    classes: HashMap<Box<str>, ClassObject>,
    /// Maps a node name and a CSI driver name to the number of volumes that the driver can attach to the node. `None`
    /// means that there is no limit.
    limits: HashMap<Box<str>, HashMap<Box<str>, Option<i64>>>,
    /// Static bindings that the informers have not confirmed yet, by volume.
    assumed: HashMap<Box<str>, ClaimKey>,
    /// Selected nodes that the informers have not confirmed yet, by claim. All pods of a claim must go to that node.
    assumed_nodes: HashMap<ClaimKey, Box<str>>,
    drivers: HashMap<Box<str>, CsiDriverSpec>,
    capacities: StorageCapacities,
    version: u64,
}

/// The bytes that a pod's claims of one StorageClass request, and the bytes that are available to them.
#[derive(Default)]
struct ClassUsage {
    requested: i128,
    capacity: i128,
}

/// A PersistentVolume with parsed node affinity.
#[derive(Debug)]
pub struct Volume {
    pub object: VolumeObject,
    node_affinity: Option<NodeSelector>,
}

impl Volume {
    /// Tells whether the volume can be used on a node.
    pub fn is_available_on(&self, node: &Node) -> bool {
        self.node_affinity.as_ref().is_none_or(|selector| selector.matches(&node.name, &node.labels))
    }

    fn capacity(&self) -> i64 {
        self.object.spec.capacity.get("storage").and_then(quantity).map_or(0, |q| q.value())
    }
}

/// Tells whether the volume's `claimRef` names the claim. A reference without a UID matches by name alone.
fn is_reserved_for(volume: &Volume, claim: &Meta) -> bool {
    volume.object.spec.claim_ref.as_ref().is_some_and(|held| {
        held.namespace == claim.namespace && held.name == claim.name && (held.uid.is_empty() || held.uid == claim.uid)
    })
}

fn is_older(metadata: &Meta, version: u64) -> bool {
    metadata.resource_version.parse().is_ok_and(|cached: u64| cached < version)
}

fn check_node_affinity(volume: &Volume, node: &Node) -> Result<(), BindingError> {
    if volume.is_available_on(node) {
        return Ok(());
    }
    Err(BindingError::NodeAffinity { volume: volume.object.metadata.name.clone(), node: (&*node.name).into() })
}

/// Replaces `class` with the value of the legacy storage class annotation, if the object has one.
fn apply_class_annotation(metadata: &Meta, class: &mut Box<str>) {
    *class = storage::class_name(Some(&metadata.annotations), class).into();
}

impl Volumes {
    /// Returns a number that changes with every update.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Adds or updates a PersistentVolumeClaim.
    pub fn set_claim(&mut self, mut object: ClaimObject) {
        self.version += 1;
        apply_class_annotation(&object.metadata, &mut object.spec.storage_class_name);
        let key = (object.metadata.namespace.clone(), object.metadata.name.clone());
        if object.metadata.annotations.contains_key(SELECTED_NODE) || !object.spec.volume_name.is_empty() {
            self.assumed_nodes.remove(&key);
        }
        self.claims.insert(key, object);
    }

    pub fn remove_claim(&mut self, namespace: &str, name: &str) {
        self.version += 1;
        let key = (namespace.into(), name.into());
        self.assumed_nodes.remove(&key);
        self.claims.remove(&key);
    }

    /// Adds or updates a PersistentVolume.
    pub fn set_volume(&mut self, mut object: VolumeObject) {
        self.version += 1;
        apply_class_annotation(&object.metadata, &mut object.spec.storage_class_name);
        let node_affinity = storage::node_affinity(&object.spec.node_affinity);
        if object.spec.claim_ref.is_some() {
            self.assumed.remove(&object.metadata.name);
        }
        self.volumes.insert(object.metadata.name.clone(), Volume { object, node_affinity });
    }

    pub fn remove_volume(&mut self, name: &str) {
        self.version += 1;
        self.volumes.remove(name);
        self.assumed.remove(name);
    }

    /// Stores a StorageClass; `None` deletes it.
    pub fn set_class(&mut self, name: &str, class: Option<ClassObject>) {
        self.version += 1;
        match class {
            Some(class) => self.classes.insert(name.into(), class),
            None => self.classes.remove(name),
        };
    }

    /// Stores a CSIDriver; `None` deletes it.
    pub fn set_driver(&mut self, name: &str, driver: Option<CsiDriverSpec>) {
        self.version += 1;
        match driver {
            Some(driver) => self.drivers.insert(name.into(), driver),
            None => self.drivers.remove(name),
        };
    }

    /// Adds or updates a CSIStorageCapacity. Returns true if a volume may fit now that did not before.
    pub fn set_capacity(&mut self, object: &CapacityObject) -> bool {
        self.version += 1;
        self.capacities.set(object)
    }

    pub fn remove_capacity(&mut self, namespace: &str, name: &str) {
        self.version += 1;
        self.capacities.remove(namespace, name);
    }

    /// Stores the volume limits of a CSINode; `None` deletes them.
    pub fn set_limits(&mut self, node: &str, object: Option<&CsiNodeObject>) {
        self.version += 1;
        let limits = object.map(|object| {
            let counts = object.spec.drivers.iter().map(|d| (d.name.clone(), d.allocatable.count));
            counts.collect()
        });
        match limits {
            Some(limits) => self.limits.insert(node.into(), limits),
            None => self.limits.remove(node),
        };
    }

    /// Number of volumes that a CSI driver can attach to a node, if it is limited.
    pub fn limit(&self, node: &str, driver: &str) -> Option<i64> {
        *self.limits.get(node)?.get(driver)?
    }

    /// Tells whether a node has registered a CSI driver.
    pub fn is_installed(&self, node: &str, driver: &str) -> bool {
        self.limits.get(node).is_some_and(|drivers| drivers.contains_key(driver))
    }

    /// Returns the CSI drivers that must be installed on a node before the pod can be scheduled there. These are the
    /// drivers of the pod's claims that set `preventPodSchedulingIfMissing`.
    pub fn required_drivers(&self, pod: &Pod) -> BTreeSet<&str> {
        let claims = pod.volume_claims().filter_map(|(name, _)| self.claim(&pod.spec.namespace, &name));
        let drivers = claims.filter_map(|claim| match self.volume(&claim.spec.volume_name) {
            Some(volume) => volume.object.spec.csi.as_ref().map(|csi| &*csi.driver),
            None => self.classes.get(&claim.spec.storage_class_name).map(|class| &*class.provisioner),
        });
        drivers
            .filter(|name| self.drivers.get(*name).is_some_and(|driver| driver.prevent_pod_scheduling_if_missing))
            .collect()
    }

    pub fn claim(&self, namespace: &str, name: &str) -> Option<&ClaimObject> {
        self.claims.get(&(namespace.into(), name.into()))
    }

    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(name)
    }

    pub fn claim_state(&self, claim: &ClaimObject) -> ClaimState {
        let has_volume = !claim.spec.volume_name.is_empty();
        if has_volume && claim.metadata.annotations.contains_key(BIND_COMPLETED) {
            return ClaimState::Bound;
        }
        let class = self.classes.get(&claim.spec.storage_class_name);
        let is_delayed = class.is_some_and(|class| &*class.volume_binding_mode == "WaitForFirstConsumer");
        if is_delayed && !has_volume { ClaimState::DelayBinding } else { ClaimState::Immediate }
    }

    /// Groups the claims of a pod by state. Claims in the state [`ClaimState::Immediate`] are grouped with the delayed
    /// claims, which is harmless because the pre-filter rejects such pods.
    pub fn pod_volume_claims(&self, pod: &Pod) -> PodVolumeClaims<'_> {
        let claims = pod.volume_claims().filter_map(|(name, _)| self.claim(&pod.spec.namespace, &name));
        let (bound, unbound): (Vec<_>, Vec<_>) = claims.partition(|claim| self.claim_state(claim) == ClaimState::Bound);
        let bound = bound.iter().map(|claim| self.volume(&claim.spec.volume_name)).collect();
        let mut delay_binding: Vec<_> = unbound.into_iter().map(|claim| self.unbound_claim(claim)).collect();
        // As in upstream, smaller claims choose first. Sorting by key as well makes duplicates adjacent for `dedup_by`.
        delay_binding.sort_by(|a, b| (a.bytes, &a.key).cmp(&(b.bytes, &b.key)));
        // A pod may name a claim twice.
        delay_binding.dedup_by(|a, b| a.key == b.key);
        PodVolumeClaims { bound, delay_binding }
    }

    fn unbound_claim<'a>(&'a self, object: &'a ClaimObject) -> UnboundClaim<'a> {
        let key = (object.metadata.namespace.clone(), object.metadata.name.clone());
        let bytes = object.spec.resources.requests.get("storage").and_then(quantity).map_or(0, |q| q.value());
        let assumed_node = self.assumed_nodes.get(&key).map(|node| &**node);
        let selected_node = assumed_node.or_else(|| label(&object.metadata.annotations, SELECTED_NODE));
        // A claim that is already being provisioned must not take an existing volume.
        let matching = if selected_node.is_some() { Vec::new() } else { self.matching_volumes(object, &key, bytes) };
        UnboundClaim { key, object, bytes, selected_node, matching }
    }

    /// Lists the volumes that satisfy a claim, the smallest first. If any of them are reserved for the claim, only the
    /// reserved volumes are returned.
    fn matching_volumes(&self, claim: &ClaimObject, key: &ClaimKey, bytes: i64) -> Vec<&Volume> {
        let selector = match &claim.spec.selector {
            Value::Null => LabelSelector::everything(),
            selector => LabelSelector::from_object(selector).unwrap_or_else(|_| LabelSelector::nothing()),
        };
        let assumed_for = |volume: &Volume| self.assumed.get(&volume.object.metadata.name);
        let is_reserved =
            |volume: &Volume| is_reserved_for(volume, &claim.metadata) || assumed_for(volume) == Some(key);
        let is_available = |volume: &Volume| {
            let VolumeObject { metadata, spec, status } = &volume.object;
            spec.claim_ref.is_none()
                && assumed_for(volume).is_none()
                && &*status.phase == "Available"
                && claim.spec.access_modes.iter().all(|mode| spec.access_modes.contains(mode))
                && selector.matches(Some(&metadata.labels))
        };
        let is_usable = |volume: &Volume| {
            let VolumeObject { metadata, spec, .. } = &volume.object;
            spec.storage_class_name == claim.spec.storage_class_name
                && spec.volume_attributes_class_name == claim.spec.volume_attributes_class_name
                && (&*spec.volume_mode == "Block") == (&*claim.spec.volume_mode == "Block")
                && metadata.deletion_timestamp.is_none()
                && volume.capacity() >= bytes
        };
        let all = self.volumes.values();
        let mut matching: Vec<&Volume> = all.filter(|v| (is_reserved(v) || is_available(v)) && is_usable(v)).collect();
        if matching.iter().any(|volume| is_reserved(volume)) {
            matching.retain(|volume| is_reserved(volume));
        }
        matching.sort_by_cached_key(|&volume| (volume.capacity(), &volume.object.metadata.name));
        matching
    }

    /// Finds volumes for unbound claims on a node.
    ///
    /// # Errors
    /// A claim can neither be bound nor provisioned there.
    pub fn find_pod_volumes(&self, delay_binding: &[UnboundClaim<'_>], node: &Node) -> Result<PodVolumes, Conflict> {
        if delay_binding.iter().any(|claim| claim.selected_node.is_some_and(|selected| selected != &*node.name)) {
            return Err(Conflict::NoVolume);
        }
        let mut pod_volumes = PodVolumes::default();
        for claim in delay_binding {
            let usable = claim.matching.iter().filter(|volume| volume.is_available_on(node));
            let mut names = usable.map(|volume| &volume.object.metadata.name);
            let class = &claim.object.spec.storage_class_name;
            if let Some(name) = names.find(|name| pod_volumes.static_bindings.iter().all(|(taken, _)| taken != *name)) {
                pod_volumes.static_bindings.push((name.clone(), claim.key.clone()));
            } else if !self.can_provision(claim.object, node) {
                return Err(Conflict::NoVolume);
            } else if self.needs_capacity(class)
                && self.capacities.free_space(class, claim.bytes, &node.labels).is_none()
            {
                return Err(Conflict::NotEnoughSpace);
            } else {
                pod_volumes.dynamic_provisions.push(claim.key.clone());
            }
        }
        Ok(pod_volumes)
    }

    /// Returns, for each StorageClass of the claims, the requested bytes as a percentage of the available bytes. If any
    /// claim gets an existing volume on the node, the claims that need provisioning are ignored, and the available
    /// bytes are the sizes of the chosen volumes. If all claims need provisioning, the available bytes are the free
    /// space that the CSI driver reports.
    pub fn utilizations(&self, delay_binding: &[UnboundClaim<'_>], node: &Node) -> Vec<i64> {
        let bindings = self.find_pod_volumes(delay_binding, node).unwrap_or_default().static_bindings;
        let mut classes: BTreeMap<&str, ClassUsage> = BTreeMap::new();
        for claim in delay_binding {
            let class = &*claim.object.spec.storage_class_name;
            if !bindings.is_empty() {
                let binding = bindings.iter().find(|(_, key)| *key == claim.key);
                let Some(volume) = binding.and_then(|(name, _)| self.volume(name)) else { continue };
                let usage = classes.entry(class).or_default();
                usage.requested += i128::from(claim.bytes);
                usage.capacity += i128::from(volume.capacity());
            } else if self.needs_capacity(class)
                && let Some(free) = self.capacities.free_space(class, claim.bytes, &node.labels)
            {
                // All claims of the class share the same free space.
                let usage = classes.entry(class).or_default();
                usage.requested += i128::from(claim.bytes);
                usage.capacity = i128::from(free);
            }
        }
        // A class without any capacity counts as full.
        let percent = |usage: ClassUsage| {
            let percent = (usage.requested * 100).checked_div(usage.capacity).unwrap_or(100);
            i64::try_from(percent).unwrap_or(100).min(100)
        };
        classes.into_values().map(percent).collect()
    }

    /// Tells whether the class's CSI driver reports its free space, which must then be checked before provisioning.
    fn needs_capacity(&self, class: &str) -> bool {
        let driver = self.classes.get(class).and_then(|class| self.drivers.get(&class.provisioner));
        driver.is_some_and(|driver| driver.storage_capacity)
    }

    /// Tells whether the claim's class has a provisioner whose allowed topologies include the node.
    fn can_provision(&self, claim: &ClaimObject, node: &Node) -> bool {
        let Some(class) = self.classes.get(&claim.spec.storage_class_name) else { return false };
        let matches = |topology: &Value| {
            tree::items(topology, &["matchLabelExpressions"]).iter().all(|expression| {
                let value = expression["key"].as_str().and_then(|key| label(&node.labels, key));
                value.is_some_and(|value| tree::items(expression, &["values"]).iter().any(|v| v == value))
            })
        };
        !class.provisioner.is_empty()
            && &*class.provisioner != NO_PROVISIONER
            && (class.allowed_topologies.is_empty() || class.allowed_topologies.iter().any(matches))
    }

    /// Reserves the volumes of static bindings, and ties the claims that need provisioning to the node, until the
    /// informers confirm these decisions.
    pub fn assume(&mut self, pod_volumes: &PodVolumes, node: &str) {
        self.version += 1;
        let is_free = |name: &str| self.volumes.get(name).is_some_and(|volume| volume.object.spec.claim_ref.is_none());
        self.assumed.extend(pod_volumes.static_bindings.iter().filter(|(volume, _)| is_free(volume)).cloned());
        self.assumed_nodes.extend(pod_volumes.dynamic_provisions.iter().map(|key| (key.clone(), node.into())));
    }

    /// Reverts [`Volumes::assume`] when the binding has succeeded or failed.
    pub fn forget(&mut self, pod_volumes: &PodVolumes) {
        self.version += 1;
        for (volume, _) in &pod_volumes.static_bindings {
            self.assumed.remove(volume);
        }
        for key in &pod_volumes.dynamic_provisions {
            self.assumed_nodes.remove(key);
        }
    }

    /// Tells whether all claims are bound by now; upstream's `checkBindings`.
    ///
    /// # Errors
    /// A claim will not be bound to a volume that the node can use.
    pub fn check_bindings(
        &self,
        pod_volumes: &PodVolumes,
        written: &WrittenVersions,
        node: &Node,
    ) -> Result<bool, BindingError> {
        let find = |key: &ClaimKey| {
            let (_namespace, name) = key;
            self.claims.get(key).ok_or_else(|| BindingError::ClaimNotFound(name.clone()))
        };
        let mut all_bound = true;
        for ((name, key), version) in pod_volumes.static_bindings.iter().zip(&written.volumes) {
            let claim = find(key)?;
            let volume = self.volume(name).ok_or_else(|| BindingError::VolumeNotFound(name.clone()))?;
            let is_current = !is_older(&volume.object.metadata, *version);
            if is_current && !is_reserved_for(volume, &claim.metadata) {
                return Err(BindingError::ClaimRefReset(name.clone()));
            }
            all_bound &= is_current && self.is_bound_for(claim, node)?;
        }
        for (key, version) in pod_volumes.dynamic_provisions.iter().zip(&written.claims) {
            let claim = find(key)?;
            let is_current = !is_older(&claim.metadata, *version);
            // A provisioner that fails removes the annotation, so that another node can be selected.
            if is_current && label(&claim.metadata.annotations, SELECTED_NODE) != Some(&node.name) {
                return Err(BindingError::ProvisioningFailed(claim.metadata.name.clone()));
            }
            all_bound &= is_current && self.is_bound_for(claim, node)?;
        }
        Ok(all_bound)
    }

    /// Tells whether a claim is bound to a volume that is in the cache. Fails if the node cannot use the volume, since
    /// a provisioner may have created it for another node.
    fn is_bound_for(&self, claim: &ClaimObject, node: &Node) -> Result<bool, BindingError> {
        let Some(volume) = self.volume(&claim.spec.volume_name) else { return Ok(false) };
        check_node_affinity(volume, node)?;
        Ok(self.claim_state(claim) == ClaimState::Bound)
    }
}

#[cfg(test)]
#[path = "volumes_tests.rs"]
mod tests;
