//! Defines how the scheduler cache represents nodes. [`Node`] is the parsed API object, and [`NodeInfo`] adds the pods
//! that are assigned to the node and the sums of their requests. Filter and score plugins read both.

use std::collections::HashMap;
use std::sync::Arc;

use component_helpers::declared_features::predates_declared_features;
use component_helpers::host_ports::HostPort;
use component_helpers::resource::quantity;
use component_helpers::taints::Taint;

use crate::objects::{Labels, NodeObject};
use crate::pod::Pod;
use crate::resource::Resource;
use crate::selectors::label;

/// The parts of a Node object that scheduling depends on, parsed once per update.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    pub name: Arc<str>,
    pub labels: Labels,
    pub taints: Vec<Taint>,
    pub unschedulable: bool,
    pub allocatable: Resource,
    /// Allocatable pods; upstream's `AllowedPodNumber`.
    pub allowed_pod_number: i64,
    /// Sizes in bytes of the images on the node, by name.
    pub images: HashMap<Box<str>, i64>,
    pub declared_features: Vec<Box<str>>,
    /// Set if the kubelet is older than 1.36. Such a kubelet ignores the ResourceClaim that the scheduler creates for
    /// extended resources, and would start the pod without its devices.
    pub has_old_kubelet: bool,
}

impl Node {
    pub fn read(node: NodeObject) -> Node {
        let NodeObject { metadata, spec, status } = node;
        let pods = status.allocatable.get("pods").and_then(quantity);
        let has_old_kubelet = predates_declared_features(&status.node_info.kubelet_version);
        Node {
            name: (&*metadata.name).into(),
            labels: metadata.labels,
            taints: spec.taints.iter().map(Taint::read).collect(),
            unschedulable: spec.unschedulable,
            allocatable: Resource::read(&status.allocatable),
            allowed_pod_number: pods.map_or(0, |pods| pods.value()),
            images: status
                .images
                .into_iter()
                .flat_map(|image| image.names.into_iter().map(move |name| (name, image.size_bytes)))
                .collect(),
            declared_features: if has_old_kubelet { Vec::new() } else { status.declared_features },
            has_old_kubelet,
        }
    }

    /// Returns the node's region and zone. Each is empty if its label is missing.
    pub fn zone(&self) -> (&str, &str) {
        let of = |key| label(&self.labels, key).unwrap_or_default();
        (of("topology.kubernetes.io/region"), of("topology.kubernetes.io/zone"))
    }
}

/// A node with aggregated information about its pods; upstream's `NodeInfo`.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// Only the name is meaningful while `exists` is false, which happens if pods are assigned to a missing Node.
    pub node: Arc<Node>,
    /// Set while the Node object exists.
    pub exists: bool,
    /// The assigned pods in no particular order.
    pub pods: Vec<Arc<Pod>>,
    /// Sum of the pods' requests.
    pub requested: Resource,
    /// Sum of the pods' requests, where a container that requests nothing counts with default values. Only score
    /// plugins use this sum.
    pub non_zero_requested: Resource,
    pub used_ports: Vec<HostPort>,
    /// Changes whenever the node, its pods or the pods nominated to it change. It is never 0, and no value is reused.
    pub generation: u64,
}

impl NodeInfo {
    pub fn add_pod(&mut self, pod: Arc<Pod>) {
        self.requested.merge(&pod.spec.requests, i64::saturating_add);
        self.non_zero_requested.merge(&pod.spec.non_zero_requests, i64::saturating_add);
        self.used_ports.extend(pod.spec.host_ports.iter().cloned());
        self.pods.push(pod);
    }

    pub fn remove_pod(&mut self, uid: &str) -> Option<Arc<Pod>> {
        let index = self.pods.iter().position(|pod| &*pod.uid == uid)?;
        let pod = self.pods.swap_remove(index);
        self.requested.merge(&pod.spec.requests, |a, b| a - b);
        self.non_zero_requested.merge(&pod.spec.non_zero_requests, |a, b| a - b);
        for port in &pod.spec.host_ports {
            if let Some(index) = self.used_ports.iter().position(|p| p == port) {
                self.used_ports.swap_remove(index);
            }
        }
        Some(pod)
    }
}
