//! Deduplicates pod specs. Replicas are equal in everything that scheduling depends on, so they share one [`Spec`]. For
//! example, 20,000 pods of 50 workloads need only 50 specs.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use component_helpers::declared_features::required_for_scheduling;
use component_helpers::host_ports::HostPort;
use component_helpers::node_affinity::{NodeSelectorTerm, RequiredNodeAffinity};
use component_helpers::taints::{Taint, Toleration, tolerates_taints};
use sha2::{Digest, Sha256};

use crate::objects::{Container, Labels, Meta, PodSpec, Volume};
use crate::resource::{self, Resource};
use crate::selectors::{read_preferred_node_affinity, read_required_node_affinity};
use crate::topology::{self, PodAffinity, TopologySpreadConstraint};

/// Scheduler name of pods that have no spec.schedulerName.
pub const DEFAULT_SCHEDULER_NAME: &str = "default-scheduler";

/// A reference to a PersistentVolumeClaim.
#[derive(Clone, Debug)]
pub enum VolumeClaim {
    /// Name of a claim that exists independently of the pod.
    Named(Box<str>),
    /// Name of the pod's ephemeral volume, from which the name of the claim is derived.
    Ephemeral(Box<str>),
}

/// The parts of a pod's metadata and spec that scheduling depends on.
#[derive(Debug)]
pub struct Spec {
    /// Identifies the spec; ids are never reused.
    pub id: u64,
    pub namespace: String,
    pub labels: Labels,
    pub scheduler_name: String,
    pub priority: i64,
    /// Set if preemptionPolicy is Never.
    pub never_preempts: bool,
    pub requests: Resource,
    /// The requests, with defaults for containers that request no CPU or memory. They are used only for scoring.
    pub non_zero_requests: Resource,
    /// The resource limits, which are used only for metrics.
    pub limits: Resource,
    pub host_ports: Vec<HostPort>,
    /// The images of containers and of volumes.
    pub images: Vec<Box<str>>,
    pub tolerations: Arc<[Toleration]>,
    pub required_node_affinity: Arc<RequiredNodeAffinity>,
    /// Terms with their weights.
    pub preferred_node_affinity: Vec<(i64, NodeSelectorTerm)>,
    pub topology_spread_constraints: Vec<TopologySpreadConstraint>,
    pub pod_affinity: PodAffinity,
    pub pod_anti_affinity: PodAffinity,
    pub volume_claims: Vec<VolumeClaim>,
    /// Inline volumes of the kinds that VolumeRestrictions checks for conflicts on a node.
    pub restricted_volumes: Vec<Volume>,
    pub num_resource_claims: usize,
    /// What a node must have in status.declaredFeatures.
    pub required_features: Vec<&'static str>,
}

impl Spec {
    fn read(id: u64, meta: &Meta, spec: &PodSpec) -> Spec {
        let namespace = &*meta.namespace;
        let labels = &meta.labels;
        let (requests, non_zero_requests) = resource::requests(spec);
        let tolerations: Arc<[Toleration]> = spec.tolerations.iter().map(Toleration::read).collect();
        let required_node_affinity = Arc::new(read_required_node_affinity(spec));
        let containers = || spec.init_containers.iter().chain(&spec.containers);
        let mut images: Vec<Box<str>> = containers().map(|c| c.image.clone()).filter(|i| !i.is_empty()).collect();
        for source in spec.volumes.iter().filter_map(|volume| volume.image.as_ref()) {
            if let Some(reference) = source["reference"].as_str() {
                images.push(reference.into());
            }
        }
        images.shrink_to_fit();
        let has_name = !spec.scheduler_name.is_empty();
        Spec {
            id,
            namespace: namespace.to_owned(),
            scheduler_name: if has_name { &spec.scheduler_name } else { DEFAULT_SCHEDULER_NAME }.to_owned(),
            priority: spec.priority,
            never_preempts: &*spec.preemption_policy == "Never",
            requests,
            non_zero_requests,
            limits: resource::limits(spec),
            host_ports: host_ports(spec),
            images,
            preferred_node_affinity: read_preferred_node_affinity(spec),
            topology_spread_constraints: topology::read_spread_constraints(
                &spec.topology_spread_constraints,
                namespace,
                labels,
                &required_node_affinity,
                &tolerations,
            ),
            pod_affinity: PodAffinity::read(&spec.affinity["podAffinity"], namespace, labels),
            pod_anti_affinity: PodAffinity::read(&spec.affinity["podAntiAffinity"], namespace, labels),
            volume_claims: spec.volumes.iter().filter_map(volume_claim).collect(),
            restricted_volumes: spec.volumes.iter().filter(|v| is_restricted(v)).cloned().collect(),
            num_resource_claims: spec.resource_claims.len(),
            required_features: required_features(spec),
            labels: labels.clone(),
            tolerations,
            required_node_affinity,
        }
    }

    /// Tells whether the pod tolerates all taints that prevent scheduling.
    pub fn tolerates_taints(&self, taints: &[Taint]) -> bool {
        tolerates_taints(&self.tolerations, taints)
    }

    /// Tells whether the topology index must know the pod's affinity terms once it is assigned.
    pub fn has_affinity_terms(&self) -> bool {
        !self.pod_affinity.is_empty() || !self.pod_anti_affinity.is_empty()
    }
}

fn required_features(spec: &PodSpec) -> Vec<&'static str> {
    // Among the fields of `PodSpec`, only restart policy rules need a node feature, so skip the conversion to JSON for
    // pods without them.
    if spec.containers.iter().chain(&spec.init_containers).all(|c| c.restart_policy_rules.is_empty()) {
        return Vec::new();
    }
    required_for_scheduling(&serde_json::to_value(spec).unwrap_or_default())
}

fn volume_claim(volume: &Volume) -> Option<VolumeClaim> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some(VolumeClaim::Named(source.claim_name.clone())),
        (None, Some(_)) => Some(VolumeClaim::Ephemeral(volume.name.clone())),
        (None, None) => None,
    }
}

fn is_restricted(volume: &Volume) -> bool {
    let kinds = [&volume.gce_persistent_disk, &volume.aws_elastic_block_store, &volume.iscsi, &volume.rbd];
    kinds.into_iter().any(Option::is_some)
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let sidecars = spec.init_containers.iter().filter(|c| &*c.restart_policy == "Always");
    let ports = spec.containers.iter().chain(sidecars).flat_map(|c| &c.ports);
    ports.filter_map(|port| HostPort::new(&port.host_ip, &port.protocol, port.host_port)).collect()
}

/// The specs of all known pods, by SHA-256 digest. A spec is freed when its last pod is dropped.
#[derive(Debug, Default)]
pub struct SpecInterner {
    known: HashMap<[u8; 32], Weak<Spec>>,
    /// The size of `known` above which the entries of freed specs are removed.
    prune_at: usize,
}

impl SpecInterner {
    /// Returns the shared form of a pod's spec.
    pub fn intern(&mut self, meta: &Meta, mut spec: PodSpec) -> Arc<Spec> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        // Remove the ports and volumes that do not affect scheduling, so that they do not change the digest.
        for container in spec.containers.iter_mut().chain(&mut spec.init_containers) {
            let Container { ports, .. } = container;
            ports.retain(|port| port.host_port > 0);
        }
        spec.volumes.retain(|volume| volume_claim(volume).is_some() || is_restricted(volume) || volume.image.is_some());
        // Volume names are not serialized, but the names of ephemeral volumes matter because they determine claim
        // names.
        let ephemeral: Vec<&str> =
            spec.volumes.iter().filter(|v| v.ephemeral.is_some()).map(|v| v.name.as_ref()).collect();
        // Serializing strings and JSON values cannot fail.
        let text = serde_json::to_vec(&(&meta.namespace, &meta.labels, &spec, ephemeral)).unwrap_or_default();
        let digest: [u8; 32] = Sha256::digest(&text).into();
        if let Some(known) = self.known.get(&digest).and_then(Weak::upgrade) {
            return known;
        }
        let read = Arc::new(Spec::read(NEXT_ID.fetch_add(1, Ordering::Relaxed), meta, &spec));
        self.known.insert(digest, Arc::downgrade(&read));
        if self.known.len() > self.prune_at {
            self.known.retain(|_, spec| spec.strong_count() > 0);
            // Prune again only after the map has doubled, so that the average cost per pod stays constant.
            self.prune_at = (self.known.len() * 2).max(64);
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn replicas_share_a_spec() {
        let mut specs = SpecInterner::default();
        let mut read = |spec: Value, labels: Value| {
            let meta = Meta { labels: serde_json::from_value(labels).unwrap(), ..Meta::default() };
            specs.intern(&meta, serde_json::from_value(spec).unwrap())
        };
        let plain = |volume: &str, node: &str| {
            json!({"nodeName": node, "containers": [{"image": "a", "ports": [{"containerPort": 80}],
                   "volumeMounts": [{"name": volume}]}],
                   "volumes": [{"name": volume, "projected": {}}]})
        };
        // Pods share a spec despite different nodes and token volumes, but not if their labels differ.
        let first = read(plain("kube-api-access-1", ""), json!({"app": "a"}));
        assert!(Arc::ptr_eq(&first, &read(plain("kube-api-access-2", "n1"), json!({"app": "a"}))));
        assert!(!Arc::ptr_eq(&first, &read(plain("kube-api-access-2", ""), json!({"app": "b"}))));
        let id = first.id;
        drop(first);
        assert_ne!(id, read(plain("v", ""), json!({"app": "a"})).id, "a spec must be freed with its last pod");
    }
}
