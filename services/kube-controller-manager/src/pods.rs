//! Pod predicates and accessors that several controllers share, on trees and as a [`Pod`].

use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, time, tree};
use client::{CachedObject, Labels};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::clock;
use crate::object::Object;

/// The node affinity by which a DaemonSet assigns its pods.
pub const REQUIRED_AFFINITY: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// What ReplicaSets, DaemonSets and Services read of all their pods when one changes. The cache keeps it, so a pod is
/// parsed once. Texts are empty if the pod lacks them.
#[derive(Debug)]
pub struct Pod {
    pub namespace: Box<str>,
    pub name: Box<str>,
    pub uid: Box<str>,
    pub labels: Labels,
    controller: Option<Box<str>>,
    pub created: Option<Timestamp>,
    pub is_terminating: bool,
    pub deletion_cost: i32,
    /// The node that it is bound to.
    pub node: Box<str>,
    /// Until then, the node that its affinity names.
    named_node: Box<str>,
    pub hostname: Box<str>,
    pub subdomain: Box<str>,
    /// The named ports of the containers that keep running.
    pub ports: Box<[Port]>,
    pub phase: Phase,
    /// `podIPs`, and `podIP` if that is another. Empty without a `podIP`.
    pub ips: Box<[Box<str>]>,
    pub is_ready: bool,
    pub ready_since: Option<Timestamp>,
    /// The most restarts of a container.
    pub restarts: i64,
}

#[derive(Debug)]
pub struct Port {
    pub name: Box<str>,
    pub protocol: Box<str>,
    pub number: i64,
}

/// In the order in which a scale-down takes pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    Pending,
    Unknown,
    Running,
    Succeeded,
    Failed,
}

impl From<&Value> for Pod {
    fn from(pod: &Value) -> Self {
        let text = |path: &[&str]| tree::str_at(pod, path);
        let node = text(&["spec", "nodeName"]);
        let primary = text(&["status", "podIP"]);
        let listed = tree::items(pod, &["status", "podIPs"]).iter().filter_map(|entry| entry["ip"].as_str());
        let unlisted = listed.clone().all(|ip| ip != primary).then_some(primary);
        let restarts = tree::items(pod, &["status", "containerStatuses"]).iter();
        Pod {
            namespace: pod.namespace().into(),
            name: pod.name().into(),
            uid: pod.uid().into(),
            labels: Labels::new(meta::labels(pod)),
            controller: pod.controller().map(Box::from),
            created: clock::parse(meta::creation_timestamp(pod)),
            is_terminating: is_terminating(pod),
            deletion_cost: meta::annotation(pod, DELETION_COST).and_then(|cost| cost.parse().ok()).unwrap_or(0),
            node: node.into(),
            named_node: if node.is_empty() { named_node(pod) } else { "" }.into(),
            hostname: text(&["spec", "hostname"]).into(),
            subdomain: text(&["spec", "subdomain"]).into(),
            ports: named_ports(pod).collect(),
            phase: match text(&["status", "phase"]) {
                "Unknown" => Phase::Unknown,
                "Running" => Phase::Running,
                "Succeeded" => Phase::Succeeded,
                "Failed" => Phase::Failed,
                _ => Phase::Pending,
            },
            ips: listed.chain(unlisted).filter(|_| !primary.is_empty()).map(Box::from).collect(),
            is_ready: is_ready(pod),
            ready_since: ready_since(pod),
            restarts: restarts.filter_map(|status| tree::int_at(status, &["restartCount"])).max().unwrap_or(0),
        }
    }
}

fn named_node(pod: &Value) -> &str {
    let terms = tree::items(pod, &["spec", "affinity", "nodeAffinity", REQUIRED_AFFINITY, "nodeSelectorTerms"]);
    let mut fields = terms.iter().flat_map(|term| tree::items(term, &["matchFields"]));
    fields.find(|f| f["key"] == "metadata.name").map_or("", |f| tree::str_at(&f["values"][0], &[]))
}

fn named_ports(pod: &Value) -> impl Iterator<Item = Port> {
    let restartable = tree::items(pod, &["spec", "initContainers"]).iter().filter(|c| c["restartPolicy"] == "Always");
    let containers = tree::items(pod, &["spec", "containers"]).iter().chain(restartable);
    containers.flat_map(|container| tree::items(container, &["ports"])).filter_map(|port| {
        let protocol = port["protocol"].as_str().unwrap_or("TCP").into();
        Some(Port { name: port["name"].as_str()?.into(), protocol, number: tree::int_at(port, &["containerPort"])? })
    })
}

impl Pod {
    pub fn is_finished(&self) -> bool {
        self.phase >= Phase::Succeeded
    }

    /// Tells whether the pod counts towards a workload's replicas.
    pub fn is_active(&self) -> bool {
        !self.is_finished() && !self.is_terminating
    }

    /// Returns the node that it is bound to, or else the one that its affinity names.
    pub fn target_node(&self) -> &str {
        if self.node.is_empty() { &self.named_node } else { &self.node }
    }

    /// See [`availability`].
    pub fn availability(&self, min_ready_seconds: i64, now: Timestamp) -> Availability {
        Availability::of(self.is_ready, self.ready_since, min_ready_seconds, now)
    }
}

impl Object for Pod {
    fn read(cached: &CachedObject) -> Arc<Self> {
        cached.typed()
    }

    fn from_tree(tree: Value) -> Self {
        Pod::from(&tree)
    }

    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn uid(&self) -> &str {
        &self.uid
    }

    fn controller(&self) -> Option<&str> {
        self.controller.as_deref()
    }

    fn is_terminating(&self) -> bool {
        self.is_terminating
    }

    fn is_selected_by(&self, selector: &LabelSelector) -> bool {
        self.labels.are_selected_by(selector)
    }
}

/// Tells whether the phase is Succeeded or Failed.
pub fn is_finished(pod: &Value) -> bool {
    matches!(tree::str_at(pod, &["status", "phase"]), "Succeeded" | "Failed")
}

/// Tells whether the pod has a deletion timestamp.
pub fn is_terminating(pod: &Value) -> bool {
    meta::deletion_timestamp(pod).is_some()
}

/// Tells whether the pod counts towards a workload's replicas.
pub fn is_active(pod: &Value) -> bool {
    !is_finished(pod) && !is_terminating(pod)
}

/// Returns the Ready condition, regardless of its status.
pub fn ready_condition(pod: &Value) -> Option<&Value> {
    meta::condition(pod, "Ready")
}

pub fn is_ready(pod: &Value) -> bool {
    meta::is_condition_true(pod, "Ready")
}

/// Returns the time at which the pod became ready, or `None` if it is not ready.
fn ready_since(pod: &Value) -> Option<Timestamp> {
    let condition = ready_condition(pod).filter(|c| c["status"] == "True")?;
    clock::parse(condition["lastTransitionTime"].as_str()?)
}

/// A pod's availability with respect to minReadySeconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    Now,
    /// Available at this time if the pod stays ready.
    At(Timestamp),
    No,
}

impl Availability {
    fn of(is_ready: bool, since: Option<Timestamp>, min_ready_seconds: i64, now: Timestamp) -> Self {
        if is_ready && min_ready_seconds <= 0 {
            return Availability::Now;
        }
        let Some(since) = since else { return Availability::No };
        let then = clock::plus(since, min_ready_seconds);
        if then <= now { Availability::Now } else { Availability::At(then) }
    }
}

/// Determines whether the pod has been ready for `min_ready_seconds`.
pub fn availability(pod: &Value, min_ready_seconds: i64, now: Timestamp) -> Availability {
    Availability::of(is_ready(pod), ready_since(pod), min_ready_seconds, now)
}

/// Builds the DisruptionTarget condition, which explains why the control plane terminates a pod.
pub fn disruption_target(pod: &Value, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({"type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
           "lastTransitionTime": time::rfc3339(now), "observedGeneration": meta::generation(pod)})
}

/// Tells whether the API server has stored the pod, which gives it a phase.
pub fn is_created(pod: &Value) -> bool {
    !tree::str_at(pod, &["status", "phase"]).is_empty()
}

pub fn is_running_and_ready(pod: &Value) -> bool {
    tree::str_at(pod, &["status", "phase"]) == "Running" && is_ready(pod)
}

/// Iterates over the names of a pod's PVCs, including `<pod>-<volume>` for ephemeral volumes.
pub fn claims(pod: &Value) -> impl Iterator<Item = String> + '_ {
    tree::items(pod, &["spec", "volumes"]).iter().filter_map(|volume| {
        if volume["ephemeral"].is_object() {
            return Some(format!("{}-{}", meta::name(pod), tree::str_at(volume, &["name"])));
        }
        volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned)
    })
}

/// Iterates over the statuses of the init containers, then those of the regular containers.
pub fn container_statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    tree::items(pod, &["status", "initContainerStatuses"])
        .iter()
        .chain(tree::items(pod, &["status", "containerStatuses"]))
}
