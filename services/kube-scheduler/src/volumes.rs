//! PersistentVolumes and everything that decides which of them a pod gets. Pure.
//!
//! A claim whose StorageClass has the binding mode WaitForFirstConsumer is bound only when its pod has a node: to an
//! existing volume that the node can reach (*static binding*), or to one that is provisioned for the node (*dynamic
//! provisioning*). Selected volumes are assumed to be bound until the informers confirm it.

use std::collections::{BTreeSet, HashMap};

use apimachinery::selector::LabelSelector;
use apimachinery::tree;
use component_helpers::node_affinity::NodeSelector;
use component_helpers::resource::quantity;
use component_helpers::storage;
use serde_json::Value;

use crate::node::Node;
use crate::objects::{ClaimObject, ClassObject, CsiNodeObject, Meta, VolumeObject};
use crate::pod::Pod;
use crate::selectors::label;

/// Annotation of claims whose binding is complete.
const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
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

/// The claims of a pod that already exist, by state; upstream's `PodVolumeClaims`.
pub struct PodVolumeClaims<'a> {
    /// Volumes of the bound claims; `None` if the volume does not exist.
    pub bound: Vec<Option<&'a Volume>>,
    pub delay_binding: Vec<&'a ClaimObject>,
}

/// Decisions about a pod's unbound claims, to be written before the pod is bound; upstream's `PodVolumes`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodVolumes {
    /// Names of existing volumes with the claims that get them.
    pub static_bindings: Vec<(Box<str>, ClaimKey)>,
    /// Claims for which volumes are provisioned.
    pub dynamic_provisions: Vec<ClaimKey>,
}

/// A reason why claims will not be bound on the selected node, in upstream's words.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BindingError {
    #[error("persistentvolumeclaim {0:?} not found")]
    ClaimNotFound(Box<str>),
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
    /// Numbers of volumes that CSI drivers can attach, by node and driver.
    limits: HashMap<Box<str>, HashMap<Box<str>, i64>>,
    /// Static bindings that the informers have not confirmed yet, by volume.
    assumed: HashMap<Box<str>, ClaimKey>,
    version: u64,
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

fn apply_class_annotation(metadata: &Meta, class: &mut Box<str>) {
    *class = storage::class_name(Some(&metadata.annotations), class).into();
}

impl Volumes {
    /// Number that changes with every update.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Adds or updates a PersistentVolumeClaim.
    pub fn set_claim(&mut self, mut object: ClaimObject) {
        self.version += 1;
        apply_class_annotation(&object.metadata, &mut object.spec.storage_class_name);
        let key = (object.metadata.namespace.clone(), object.metadata.name.clone());
        self.claims.insert(key, object);
    }

    pub fn remove_claim(&mut self, namespace: &str, name: &str) {
        self.version += 1;
        self.claims.remove(&(namespace.into(), name.into()));
    }

    /// Adds or updates a PersistentVolume.
    pub fn set_volume(&mut self, mut object: VolumeObject) {
        self.version += 1;
        apply_class_annotation(&object.metadata, &mut object.spec.storage_class_name);
        let node_affinity = NodeSelector::read(&object.spec.node_affinity["required"]);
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
            Some(class) => drop(self.classes.insert(name.into(), class)),
            None => drop(self.classes.remove(name)),
        }
    }

    /// Stores the volume limits of a CSINode; `None` deletes them.
    pub fn set_limits(&mut self, node: &str, object: Option<&CsiNodeObject>) {
        self.version += 1;
        let limits = object.map(|object| {
            let counts = object.spec.drivers.iter().filter_map(|d| Some((d.name.clone(), d.allocatable.count?)));
            counts.collect()
        });
        match limits {
            Some(limits) => drop(self.limits.insert(node.into(), limits)),
            None => drop(self.limits.remove(node)),
        }
    }

    /// Number of volumes that a CSI driver can attach to a node, if it is limited.
    pub fn limit(&self, node: &str, driver: &str) -> Option<i64> {
        self.limits.get(node)?.get(driver).copied()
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

    /// Sorts the claims of a pod by state. [`ClaimState::Immediate`] is treated as delayed: the pre-filter rejects it.
    pub fn pod_volume_claims(&self, pod: &Pod) -> PodVolumeClaims<'_> {
        let claims = pod.volume_claims().filter_map(|(name, _)| self.claim(&pod.spec.namespace, &name));
        let (bound, delay_binding): (Vec<_>, Vec<_>) =
            claims.partition(|claim| self.claim_state(claim) == ClaimState::Bound);
        let bound = bound.iter().map(|claim| self.volume(&claim.spec.volume_name)).collect();
        PodVolumeClaims { bound, delay_binding }
    }

    /// Finds volumes for unbound claims on a node. `None` if a claim can neither be bound nor provisioned there.
    pub fn find_pod_volumes(&self, delay_binding: &[&ClaimObject], node: &Node) -> Option<PodVolumes> {
        let mut pod_volumes = PodVolumes::default();
        let mut chosen = BTreeSet::new();
        for claim in delay_binding {
            let key = (claim.metadata.namespace.clone(), claim.metadata.name.clone());
            if let Some(selected_node) = label(&claim.metadata.annotations, SELECTED_NODE) {
                if selected_node != &*node.name {
                    return None;
                }
                pod_volumes.dynamic_provisions.push(key);
            } else if let Some(volume) = self.find_matching_volume(claim, node, &chosen) {
                chosen.insert(volume);
                pod_volumes.static_bindings.push((volume.into(), key));
            } else if self.can_provision(claim, node) {
                pod_volumes.dynamic_provisions.push(key);
            } else {
                return None;
            }
        }
        Some(pod_volumes)
    }

    /// Finds the smallest available volume that satisfies a claim. Volumes that are reserved for the claim come first.
    fn find_matching_volume(&self, claim: &ClaimObject, node: &Node, chosen: &BTreeSet<&str>) -> Option<&str> {
        let size = claim.spec.resources.requests.get("storage").and_then(quantity).map_or(0, |q| q.value());
        let selector = match &claim.spec.selector {
            Value::Null => LabelSelector::everything(),
            selector => LabelSelector::from_object(selector).unwrap_or_else(|_| LabelSelector::nothing()),
        };
        let or_filesystem = |mode: &str| if mode.is_empty() { "Filesystem".to_owned() } else { mode.to_owned() };
        let matches = |(name, volume): &(&str, &Volume)| {
            let spec = &volume.object.spec;
            !chosen.contains(*name)
                && spec.storage_class_name == claim.spec.storage_class_name
                && or_filesystem(&spec.volume_mode) == or_filesystem(&claim.spec.volume_mode)
                && claim.spec.access_modes.iter().all(|mode| spec.access_modes.contains(mode))
                && volume.object.metadata.deletion_timestamp.is_none()
                && volume.capacity() >= size
                && volume.is_available_on(node)
                && self.is_free_for(name, volume, claim)
                && selector.matches(Some(&volume.object.metadata.labels))
        };
        let matching = self.volumes.iter().map(|(name, volume)| (&**name, volume)).filter(matches);
        matching.min_by_key(|(name, v)| (v.object.spec.claim_ref.is_none(), v.capacity(), *name)).map(|(name, _)| name)
    }

    /// Tells whether a volume is neither bound to, nor reserved or assumed for, another claim.
    fn is_free_for(&self, name: &str, volume: &Volume, claim: &ClaimObject) -> bool {
        let meta = &claim.metadata;
        let is_same = |(namespace, name): &ClaimKey| *namespace == meta.namespace && *name == meta.name;
        match &volume.object.spec.claim_ref {
            Some(reserved_for) => {
                reserved_for.namespace == meta.namespace
                    && reserved_for.name == meta.name
                    && (reserved_for.uid.is_empty() || reserved_for.uid == meta.uid)
            }
            None => {
                self.assumed.get(name).is_none_or(is_same) && matches!(&*volume.object.status.phase, "" | "Available")
            }
        }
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

    /// Reserves the volumes of static bindings until the informers show them bound.
    pub fn assume(&mut self, pod_volumes: &PodVolumes) {
        self.version += 1;
        self.assumed.extend(pod_volumes.static_bindings.iter().cloned());
    }

    /// Reverts [`Volumes::assume`] after a failure.
    pub fn forget(&mut self, pod_volumes: &PodVolumes) {
        self.version += 1;
        pod_volumes.static_bindings.iter().for_each(|(volume, _)| drop(self.assumed.remove(volume)));
    }

    /// Tells whether all claims are bound by now; upstream's `checkBindings`.
    ///
    /// # Errors
    /// A claim will not be bound to a volume that the node can use.
    pub fn check_bindings(&self, pod_volumes: &PodVolumes, node: &Node) -> Result<bool, BindingError> {
        let static_claims = pod_volumes.static_bindings.iter().map(|(_, key)| key);
        let mut all_bound = true;
        for key in static_claims.chain(&pod_volumes.dynamic_provisions) {
            let Some(claim) = self.claims.get(key) else {
                return Err(BindingError::ClaimNotFound(key.1.clone()));
            };
            if self.claim_state(claim) != ClaimState::Bound {
                // A provisioner that fails removes the annotation, so that another node can be selected.
                let is_given_up = label(&claim.metadata.annotations, SELECTED_NODE).is_none();
                if is_given_up && pod_volumes.dynamic_provisions.contains(key) && claim.spec.volume_name.is_empty() {
                    return Err(BindingError::ProvisioningFailed(key.1.clone()));
                }
                all_bound = false;
            } else if self.volume(&claim.spec.volume_name).is_some_and(|volume| !volume.is_available_on(node)) {
                let volume = claim.spec.volume_name.clone();
                return Err(BindingError::NodeAffinity { volume, node: (&*node.name).into() });
            }
        }
        Ok(all_bound)
    }
}

#[cfg(test)]
#[path = "volumes_tests.rs"]
mod tests;
