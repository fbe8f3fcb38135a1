//! Defines the scheduler's compact representation of a pod. Fields that all replicas of a workload have in common are
//! in a shared [`Spec`], while [`Pod`] holds the rest, such as the name and the node.

use std::cmp::Reverse;
use std::sync::Arc;

use apimachinery::time;
use serde_json::{Map, Value, json};

use crate::objects::{Condition, Container, PodObject, PodSpec};
use crate::resize;
use crate::spec::{Spec, SpecInterner, VolumeClaim};

#[derive(Clone, Debug)]
pub struct Pod {
    pub uid: Arc<str>,
    pub name: Box<str>,
    /// metadata.generation, for observedGeneration of conditions.
    pub generation: i64,
    /// spec.nodeName; empty while the pod has no node.
    pub node_name: Arc<str>,
    pub spec: Arc<Spec>,
    /// The start time in Unix seconds, or `i64::MAX` if the kubelet has not started the pod yet.
    pub start_time: i64,
    /// Set if the pod has a deletion timestamp.
    pub terminating: bool,
    /// Set if the pod terminates because of a preemption.
    pub preempted: bool,
    /// State that is only needed until the pod has a node.
    pub unassigned: Option<Box<Unassigned>>,
}

/// State of a pod without a node.
#[derive(Clone, Debug, Default)]
pub struct Unassigned {
    pub scheduling_gates: Vec<Box<str>>,
    pub nominated_node_name: Box<str>,
    /// The PodScheduled condition, if there is one.
    pub scheduled_condition: Option<Condition>,
    /// Kind and name of the controlling owner.
    pub controller: Option<(Box<str>, Box<str>)>,
    pub resource_version: Box<str>,
    pub resource_claims: Vec<PodResourceClaim>,
    /// The requests of the init containers, followed by those of the regular containers. The list is empty unless some
    /// container requests an extended resource.
    pub container_requests: Vec<ContainerRequests>,
}

#[derive(Clone, Debug)]
pub struct ContainerRequests {
    pub name: Box<str>,
    /// Set for an init container that is not a sidecar.
    pub is_init: bool,
    pub requests: Map<String, Value>,
}

impl ContainerRequests {
    fn read_all(spec: &PodSpec) -> Vec<ContainerRequests> {
        // Each container is paired with its `is_init`. A sidecar is an init container with the restart policy Always.
        let init = spec.init_containers.iter().map(|c| (c, &*c.restart_policy != "Always"));
        let all = init.chain(spec.containers.iter().map(|c| (c, false)));
        // Only the names of extended resources contain a slash.
        if !all.clone().any(|(c, _)| c.resources.requests.keys().any(|name| name.contains('/'))) {
            return Vec::new();
        }
        let read = |(c, is_init): (&Container, bool)| ContainerRequests {
            name: c.name.clone(),
            is_init,
            requests: c.resources.requests.clone(),
        };
        all.map(read).collect()
    }
}

/// An entry of spec.resourceClaims with its state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodResourceClaim {
    /// Name of a claim that exists independently of the pod.
    Named(Box<str>),
    /// Name of the claim that was created from a template for the pod.
    Generated(Box<str>),
    /// The claim has yet to be created from its template.
    NotCreated,
    /// The template does not result in a claim.
    NotNeeded,
}

impl PodResourceClaim {
    pub fn name(&self) -> Option<&str> {
        match self {
            PodResourceClaim::Named(name) | PodResourceClaim::Generated(name) => Some(name),
            PodResourceClaim::NotCreated | PodResourceClaim::NotNeeded => None,
        }
    }

    fn read(entry: &Value, statuses: &[Value]) -> PodResourceClaim {
        if let Some(name) = entry["resourceClaimName"].as_str() {
            return PodResourceClaim::Named(name.into());
        }
        let Some(status) = statuses.iter().find(|status| status["name"] == entry["name"]) else {
            return PodResourceClaim::NotCreated;
        };
        let name = status["resourceClaimName"].as_str();
        name.map_or(PodResourceClaim::NotNeeded, |name| PodResourceClaim::Generated(name.into()))
    }
}

impl Pod {
    pub fn read(object: PodObject, specs: &mut SpecInterner) -> Pod {
        let PodObject { metadata: meta, mut spec, status } = object;
        let node_name: Arc<str> = (&*spec.node_name).into();
        let condition = |kind: &str| status.conditions.iter().find(|c| &*c.kind == kind);
        let terminating = meta.deletion_timestamp.is_some();
        let preempted = || condition("DisruptionTarget").is_some_and(|c| &*c.reason == "PreemptionByScheduler");
        let unassigned = node_name.is_empty().then(|| {
            let controller = meta.owner_references.iter().find(|owner| owner.controller);
            let gates = std::mem::take(&mut spec.scheduling_gates);
            let claims = spec.resource_claims.iter();
            Box::new(Unassigned {
                scheduling_gates: gates.into_iter().map(|gate| gate.name).collect(),
                nominated_node_name: status.nominated_node_name.clone(),
                scheduled_condition: condition("PodScheduled").cloned(),
                controller: controller.map(|owner| (owner.kind.clone(), owner.name.clone())),
                resource_version: meta.resource_version.clone(),
                resource_claims: claims.map(|c| PodResourceClaim::read(c, &status.resource_claim_statuses)).collect(),
                container_requests: ContainerRequests::read_all(&spec),
            })
        });
        resize::apply_resizes(&mut spec, &status);
        Pod {
            uid: (&*meta.uid).into(),
            name: meta.name.clone(),
            generation: meta.generation,
            node_name,
            start_time: time::parse_rfc3339(&status.start_time).map_or(i64::MAX, jiff::Timestamp::as_second),
            terminating,
            preempted: terminating && preempted(),
            unassigned,
            spec: specs.intern(&meta, spec),
        }
    }

    /// Returns a copy of the pod with a node.
    pub fn assigned_to(&self, node: &str) -> Pod {
        Pod { node_name: node.into(), unassigned: None, ..self.clone() }
    }

    /// Formats the pod as `namespace/name`.
    pub fn key(&self) -> String {
        format!("{}/{}", self.spec.namespace, self.name)
    }

    pub fn is_gated(&self) -> bool {
        self.unassigned.as_ref().is_some_and(|unassigned| !unassigned.scheduling_gates.is_empty())
    }

    /// Reads status.nominatedNodeName; empty if there is none or the pod has a node.
    pub fn nominated_node_name(&self) -> &str {
        self.unassigned.as_ref().map_or("", |unassigned| &unassigned.nominated_node_name)
    }

    /// Returns the name of each PersistentVolumeClaim of the pod, and whether the claim belongs to an ephemeral volume.
    pub fn volume_claims(&self) -> impl Iterator<Item = (String, bool)> {
        self.spec.volume_claims.iter().map(|claim| match claim {
            VolumeClaim::Named(name) => (name.to_string(), false),
            VolumeClaim::Ephemeral(volume) => (format!("{}-{volume}", self.name), true),
        })
    }

    /// Lists spec.resourceClaims; empty once the pod has a node.
    pub fn resource_claims(&self) -> &[PodResourceClaim] {
        self.unassigned.as_ref().map_or(&[], |unassigned| &unassigned.resource_claims)
    }

    /// Returns [`Unassigned::container_requests`], which is empty once the pod has a node.
    pub fn container_requests(&self) -> &[ContainerRequests] {
        self.unassigned.as_ref().map_or(&[], |unassigned| &unassigned.container_requests)
    }

    /// Builds the partial object that events about the pod refer to.
    pub fn reference(&self) -> Value {
        let version = self.unassigned.as_ref().map_or("", |unassigned| &unassigned.resource_version);
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": self.spec.namespace, "name": self.name,
               "uid": &*self.uid, "resourceVersion": version}})
    }

    /// Compares pods for preemption: the higher priority is more important, then the earlier start.
    pub fn is_more_important_than(&self, other: &Pod) -> bool {
        (self.spec.priority, Reverse(self.start_time)) > (other.spec.priority, Reverse(other.start_time))
    }
}

#[cfg(test)]
pub fn from_json(object: Value) -> Pod {
    Pod::read(serde_json::from_value(object).unwrap(), &mut SpecInterner::default())
}
