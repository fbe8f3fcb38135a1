//! Pod predicates and accessors that several controllers share, on trees and as a [`Pod`].

use std::sync::{Arc, LazyLock, OnceLock};

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, time, tree};
use client::Labels;
use component_helpers::resource::{ResourceList, pod_totals, resource_list};
use controller::{CachedObject, Informer};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::clock;
use crate::object::Object;

/// The node affinity by which a DaemonSet assigns its pods.
pub const REQUIRED_AFFINITY: &str = "requiredDuringSchedulingIgnoredDuringExecution";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
/// The finalizer of every pod that its Job has not counted yet.
pub const JOB_TRACKING: &str = "batch.kubernetes.io/job-tracking";
pub const JOB_INDEX: &str = "batch.kubernetes.io/job-completion-index";
pub const JOB_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub const JOB_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

/// What workloads, Services, budgets and autoscalers read of all their pods in a sync. The cache keeps it, so a pod is
/// parsed once, and what few pods need is behind a pointer. Texts are empty if the pod lacks them.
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
    job: Option<Box<JobPod>>,
    scaled: OnceLock<Arc<ScaledPod>>,
}

/// What only a Job reads.
#[derive(Debug, Default)]
pub struct JobPod {
    /// It has [`JOB_TRACKING`].
    pub is_tracked: bool,
    pub index: Option<i64>,
    /// Of the earlier pods with that index.
    pub failures: i64,
    pub ignored_failures: i64,
    /// The sum over all containers.
    pub restarts: i64,
    /// The time at which the last container terminated, or else the pod's creation time.
    pub ended_at: Option<Timestamp>,
    /// Those other than zero, by container.
    pub exit_codes: Box<[(Box<str>, i64)]>,
    /// Type and status, if the pod has failed: failure policies judge no others.
    pub conditions: Box<[[Box<str>; 2]]>,
}

/// What only an autoscaler reads.
#[derive(Debug)]
pub struct ScaledPod {
    pub started: Option<Timestamp>,
    /// The last transition of Ready, in either direction.
    pub ready_changed: Option<Timestamp>,
    /// The effective requests of the whole pod, if `spec.resources` has any.
    pub pod_level: Option<Requests>,
    /// Of the containers that keep running, by name.
    pub containers: Box<[(Box<str>, Requests)]>,
}

/// Milli-units by resource. A map would take several times the memory.
#[derive(Debug)]
pub struct Requests(Box<[(Box<str>, i128)]>);

impl Requests {
    fn new(list: ResourceList) -> Self {
        Requests(list.into_iter().map(|(name, amount)| (name.into(), amount.milli())).collect())
    }

    pub fn get(&self, resource: &str) -> Option<i128> {
        self.0.iter().find_map(|(name, milli)| (**name == *resource).then_some(*milli))
    }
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
            ready_since: ready_changed(pod).filter(|_| is_ready(pod)),
            restarts: restarts.filter_map(|status| tree::int_at(status, &["restartCount"])).max().unwrap_or(0),
            job: JobPod::of(pod).map(Box::new),
            scaled: OnceLock::new(),
        }
    }
}

impl JobPod {
    fn of(pod: &Value) -> Option<Self> {
        let is_tracked = is_tracked(pod);
        if !is_tracked && meta::controller_of(pod).is_none_or(|owner| owner["kind"] != "Job") {
            return None;
        }
        let number = |annotation: &str| meta::annotation(pod, annotation)?.parse::<i64>().ok();
        let ends = tree::items(pod, &["status", "containerStatuses"]).iter();
        let ends = ends.filter_map(|status| clock::parse(status["state"]["terminated"]["finishedAt"].as_str()?));
        let exit_codes = container_statuses(pod).filter_map(|status| {
            let code = tree::int_at(status, &["state", "terminated", "exitCode"]).filter(|code| *code != 0)?;
            Some((tree::str_at(status, &["name"]).into(), code))
        });
        let has_failed = pod["status"]["phase"] == "Failed";
        let conditions = tree::items(pod, &["status", "conditions"]).iter().filter(|_| has_failed);
        Some(JobPod {
            is_tracked,
            index: number(JOB_INDEX),
            failures: number(JOB_FAILURES).unwrap_or(0),
            ignored_failures: number(JOB_IGNORED_FAILURES).unwrap_or(0),
            restarts: container_statuses(pod).filter_map(|status| tree::int_at(status, &["restartCount"])).sum(),
            ended_at: ends.max().or_else(|| clock::parse(meta::creation_timestamp(pod))),
            exit_codes: exit_codes.collect(),
            conditions: conditions.map(|c| ["type", "status"].map(|field| tree::str_at(c, &[field]).into())).collect(),
        })
    }
}

impl From<&Value> for ScaledPod {
    fn from(pod: &Value) -> Self {
        let requests = |of: &Value| resource_list(tree::at(of, &["resources", "requests"]));
        let container = |each: &Value| (tree::str_at(each, &["name"]).into(), Requests::new(requests(each)));
        ScaledPod {
            started: clock::parse(tree::str_at(pod, &["status", "startTime"])),
            ready_changed: ready_changed(pod),
            pod_level: (!requests(&pod["spec"]).is_empty()).then(|| Requests::new(pod_totals(pod, "requests"))),
            containers: lasting_containers(pod).map(container).collect(),
        }
    }
}

fn named_node(pod: &Value) -> &str {
    let terms = tree::items(pod, &["spec", "affinity", "nodeAffinity", REQUIRED_AFFINITY, "nodeSelectorTerms"]);
    let mut fields = terms.iter().flat_map(|term| tree::items(term, &["matchFields"]));
    fields.find(|f| f["key"] == "metadata.name").map_or("", |f| tree::str_at(&f["values"][0], &[]))
}

fn lasting_containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let restartable = tree::items(pod, &["spec", "initContainers"]).iter().filter(|c| c["restartPolicy"] == "Always");
    tree::items(pod, &["spec", "containers"]).iter().chain(restartable)
}

fn named_ports(pod: &Value) -> impl Iterator<Item = Port> {
    lasting_containers(pod).flat_map(|container| tree::items(container, &["ports"])).filter_map(|port| {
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

    pub fn is_running_and_ready(&self) -> bool {
        self.phase == Phase::Running && self.is_ready
    }

    /// Determines whether the pod has been ready for `min_ready_seconds`.
    pub fn availability(&self, min_ready_seconds: i64, now: Timestamp) -> Availability {
        if self.is_ready && min_ready_seconds <= 0 {
            return Availability::Now;
        }
        let Some(since) = self.ready_since else { return Availability::No };
        let then = clock::plus(since, min_ready_seconds);
        if then <= now { Availability::Now } else { Availability::At(then) }
    }

    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// Empty unless a Job controls or tracks the pod.
    pub fn job(&self) -> &JobPod {
        static NONE: LazyLock<JobPod> = LazyLock::new(JobPod::default);
        self.job.as_deref().unwrap_or(&NONE)
    }

    /// Nothing in a pod tells that it is autoscaled, so this is parsed on first use. `None` if the pod is gone by then.
    pub fn scaled(&self, pods: &Informer) -> Option<Arc<ScaledPod>> {
        self.scaled.get().cloned().or_else(|| {
            let tree = pods.get(&self.namespace, &self.name)?;
            Some(Arc::clone(self.scaled.get_or_init(|| Arc::new(ScaledPod::from(&*tree)))))
        })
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

/// Tells whether the pod has [`JOB_TRACKING`].
pub fn is_tracked(pod: &Value) -> bool {
    meta::finalizers(pod).contains(&JOB_TRACKING)
}

pub fn is_ready(pod: &Value) -> bool {
    meta::is_condition_true(pod, "Ready")
}

fn ready_changed(pod: &Value) -> Option<Timestamp> {
    clock::parse(meta::condition(pod, "Ready")?["lastTransitionTime"].as_str()?)
}

/// A pod's availability with respect to minReadySeconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    Now,
    /// Available at this time if the pod stays ready.
    At(Timestamp),
    No,
}

/// Builds the DisruptionTarget condition, which explains why the control plane terminates a pod.
pub fn disruption_target(pod: &Value, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({"type": "DisruptionTarget", "status": "True", "reason": reason, "message": message,
           "lastTransitionTime": time::rfc3339(now), "observedGeneration": meta::generation(pod)})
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
