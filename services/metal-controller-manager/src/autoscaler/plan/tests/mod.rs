//! The fixture for the tests of the autoscaler's plan: a cluster of JSON objects to which the plan's patches are
//! applied.
//!
//! The autoscaler puts idle Machines to *sleep* (powers them off) and *wakes* them for pending pods. A *pass* is one
//! call of the planner.
//!
//! Most tests compare `status.autoscaler.reason` of all Machines, in the order of their names, with an expected text.

mod cost;
mod sleeping;
mod waking;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use apimachinery::patch::merge;
use client::follow::{Delta, Identity};
use scheduler_framework::informers::Update;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Plan, Planner, ScaleUpStatus, Snapshot};
use crate::autoscaler::cluster_state::ClusterState;

const HOST: &str = "kubernetes.io/hostname";
/// The patch that changes nothing.
const PLAIN: Value = Value::Null;

/// Applies a merge patch.
fn with(object: Value, patch: &Value) -> Value {
    if patch.is_null() { object } else { merge(object, patch).unwrap() }
}

/// Builds the watch event for an object in the namespace `n`, whose UID is its name unless `fields` sets one.
fn applied<T: DeserializeOwned>(name: &str, fields: Value) -> Delta<T> {
    let object = with(json!({"metadata": {"namespace": "n", "name": name, "uid": name}}), &fields);
    Delta::Applied(serde_json::from_value(object).unwrap())
}

fn identity(name: &str) -> Identity {
    Identity { namespace: "n".into(), name: name.into(), uid: name.into(), ..Identity::default() }
}

fn deleted<T>(name: &str) -> Delta<T> {
    Delta::Deleted(identity(name))
}

/// Returns the patch that gives a pod one container with these resource requests.
fn requesting(requests: Value) -> Value {
    json!({"spec": {"containers": [{"resources": {"requests": requests}}]}})
}

struct Cluster {
    state: ClusterState,
    planner: Planner,
    pool: Value,
    machines: BTreeMap<String, Value>,
    nodes: BTreeMap<String, Value>,
    now: Instant,
    /// The reasons of the Events that have been sent about Machines.
    events: Vec<&'static str>,
}

impl Cluster {
    /// Creates running Machines with four CPUs each, in one pool whose `sleepAfter` is one minute.
    fn new(names: &[&str]) -> Self {
        let pool = json!({"selector": {}, "sleepAfter": "1m"});
        let mut cluster = Self {
            state: Default::default(),
            planner: Default::default(),
            pool,
            machines: BTreeMap::new(),
            nodes: BTreeMap::new(),
            now: Instant::now(),
            events: Vec::new(),
        };
        for name in names {
            cluster.add(name);
        }
        cluster
    }

    /// Adds a healthy Machine and its Node.
    fn add(&mut self, name: &str) {
        let conditions = ["Ready", "Identified", "PowerControl"].map(|kind| json!({"type": kind, "status": "True"}));
        let machine =
            json!({"metadata": {"name": name, "uid": name}, "spec": {}, "status": {"conditions": conditions}});
        self.machines.insert(name.to_owned(), machine);
        self.node(name, PLAIN);
    }

    /// Patches a Machine.
    fn machine(&mut self, name: &str, patch: Value) {
        self.machines.insert(name.to_owned(), with(self.machines[name].clone(), &patch));
    }

    /// Patches a Node, or registers a new one.
    fn node(&mut self, name: &str, patch: Value) {
        // The UID includes the time, so that a Node that registers again later counts as a different object.
        let new = json!({"metadata": {"uid": format!("{name} {:?}", self.now), "labels": {HOST: name}},
            "status": {"allocatable": {"cpu": "4", "memory": "16Gi", "pods": "110"}}});
        let node = with(self.nodes.remove(name).unwrap_or(new), &patch);
        self.state.apply(Update::Node(applied(name, node.clone())));
        self.nodes.insert(name.to_owned(), node);
    }

    /// Adds or replaces a pod. If `node` is empty, the pod is unschedulable.
    fn pod(&mut self, name: &str, node: &str, cpu: &str, patch: &Value) {
        let pod = json!({
            "metadata": {"labels": {"app": "web"}, "ownerReferences": [{"kind": "ReplicaSet", "controller": true}]},
            "spec": {"nodeName": node},
            "status": {"conditions": [{"type": "PodScheduled", "reason": "Unschedulable"}]},
        });
        let pod = with(with(pod, &requesting(json!({"cpu": cpu}))), patch);
        self.state.apply(Update::Pod(Box::new(applied(name, pod))));
    }

    fn snapshot(&self) -> Snapshot {
        let machines =
            self.machines.values().map(|machine| Arc::new(serde_json::from_value(machine.clone()).unwrap())).collect();
        let pools = vec![Arc::new(serde_json::from_value(json!({"spec": self.pool})).unwrap())];
        Snapshot { machines, pools, now: self.now, time: jiff::Timestamp::UNIX_EPOCH }
    }

    /// Advances the clock, and makes passes until nothing is left to write. Fails if ten passes are not enough.
    fn after(&mut self, seconds: u64) -> Plan {
        self.now += Duration::from_secs(seconds);
        for _ in 0..10 {
            let snapshot = self.snapshot();
            // The CPU clock always reads zero, so that the planner's time limits never apply.
            let plan = self.planner.plan(&snapshot, &mut self.state, &Duration::default);
            // The planner simulates changes in the scheduler's cache, and must leave the nodes and pods as they were.
            // `drainability` has one entry for each pod that has a node, so its length is the true number of such pods.
            let cache = &self.state.cache;
            let sizes = (cache.nodes().count(), cache.num_assigned_pods());
            assert_eq!(sizes, (self.nodes.len(), self.state.facts.drainability.len()), "the simulation is rolled back");
            if plan.writes.is_empty() {
                return plan;
            }
            for write in plan.writes {
                if let Some(patch) = write.node_patch {
                    self.node(write.machine.name(), patch);
                }
                if let Some(status) = write.status_patch {
                    self.machine(write.machine.name(), json!({"status": status}));
                }
                if let Some(event) = write.event {
                    self.events.push(event.reason.name);
                }
            }
        }
        panic!("the writes do not end: {}", self.reasons());
    }

    /// Lets time pass until all Machines that can sleep do so, and their Nodes are deleted.
    fn after_scale_down(mut self) -> Self {
        // Each Machine needs two rounds: one to start its drain, and one to finish it.
        for _ in 0..=2 * self.machines.len() {
            self.after(60);
            for (name, _) in
                self.machines.iter().filter(|(_, machine)| machine["status"]["autoscaler"]["sleep"] == true)
            {
                self.nodes.remove(name);
                self.state.apply(Update::Node(deleted(name)));
            }
        }
        self
    }

    /// Returns the reasons of all Machines, separated by spaces. A Machine without a reason is shown as `-`.
    fn reasons(&self) -> String {
        let all =
            self.machines.values().map(|machine| machine["status"]["autoscaler"]["reason"].as_str().unwrap_or("-"));
        Vec::from_iter(all).join(" ")
    }

    /// Advances the clock by `seconds`, and asserts that [`Self::reasons`] then returns `reasons`.
    #[track_caller]
    fn expect(&mut self, seconds: u64, reasons: &str) -> Plan {
        let plan = self.after(seconds);
        assert_eq!(self.reasons(), reasons, "{}", pod_statuses(&plan));
        plan
    }

    fn taints(&self, node: &str) -> Vec<&str> {
        self.state.facts.nodes[node].node.taints.iter().map(|taint| taint.key.as_str()).collect()
    }

    /// Gives a node one device of the class `gpu`.
    fn slice(&mut self, node: &str) {
        let pool = json!({"name": node, "resourceSliceCount": 1});
        let spec = json!({"driver": "d", "nodeName": node, "pool": pool, "devices": [{"name": "0"}]});
        self.state.apply(Update::ResourceSlice(applied(node, json!({"spec": spec}))));
        self.state.apply(Update::DeviceClass(applied("gpu", PLAIN)));
    }

    /// Creates a ResourceClaim for one device, and returns the patch that makes a pod use that claim.
    fn device_claim(&mut self, name: &str, status: Value) -> Value {
        let exactly = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 1});
        let spec = json!({"devices": {"requests": [{"name": "r", "exactly": exactly}]}});
        self.state.apply(Update::ResourceClaim(applied(name, json!({"spec": spec, "status": status}))));
        json!({"spec": {"resourceClaims": [{"name": "c", "resourceClaimName": name}]}})
    }

    /// Gives a node this much free storage of the class `local`.
    fn capacity(&mut self, node: &str, size: &str) {
        let class = json!({"provisioner": "d", "volumeBindingMode": "WaitForFirstConsumer"});
        self.state.apply(Update::StorageClass(applied("local", class)));
        self.state.apply(Update::CsiDriver(applied("d", json!({"spec": {"storageCapacity": true}}))));
        let capacity =
            json!({"storageClassName": "local", "nodeTopology": {"matchLabels": {HOST: node}}, "capacity": size});
        self.state.apply(Update::StorageCapacity(applied(node, capacity)));
    }

    /// Creates a PersistentVolumeClaim of the class `local`, and returns the patch that makes a pod use it.
    fn volume_claim(&mut self, name: &str, size: &str) -> Value {
        let spec = json!({"storageClassName": "local", "resources": {"requests": {"storage": size}}});
        self.state.apply(Update::PersistentVolumeClaim(applied(name, json!({"spec": spec}))));
        json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": name}}]}})
    }
}

/// Describes the result for each pending pod: the Machine that wakes for it, `fits`, or the reason that it waits.
fn pod_statuses(plan: &Plan) -> String {
    let all = plan.pending_pods.iter().map(|pending| match &pending.status {
        ScaleUpStatus::Triggered(text) | ScaleUpStatus::NotTriggered(text) => &**text,
        ScaleUpStatus::FitsRunningNode => "fits",
    });
    Vec::from_iter(all).join("; ")
}

/// Returns the patch for an anti-affinity that keeps the pods of `app` on different nodes.
fn apart(app: &str) -> Value {
    let term = json!({"topologyKey": HOST, "labelSelector": {"matchLabels": {"app": app}}});
    json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}}})
}

/// Returns the patch that spreads the pods of `app` evenly over the values of the node label `key`.
fn spread(app: &str, key: &str) -> Value {
    json!({"spec": {"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": key,
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": app}}}]}})
}
