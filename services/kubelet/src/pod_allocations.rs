//! Tracks admitted pods and their allocated resources, which new pods are admitted against.
//!
//! The pod spec holds the desired resources. They differ from the allocated ones while a resize is pending.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use apimachinery::quantity::Quantity;
use component_helpers::resource::quantity;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::{Notify, mpsc};

use crate::admission::{self, InsufficientResource, Node};
use crate::pod::{Container, Map, Pod};
use crate::preemption;
use crate::status::compute::PodFailure;

/// Admitted pods by UID. A single lock serializes admission decisions.
#[derive(Debug, Default)]
pub struct PodAllocations {
    pods: Mutex<HashMap<String, Arc<Pod>>>,
    /// Pods with a deferred resize, woken when resources are freed.
    waiting: Mutex<BTreeSet<String>>,
    wake: Option<mpsc::UnboundedSender<String>>,
    /// Notified whenever a pod is removed.
    pub removed: Notify,
}

impl PodAllocations {
    /// Creates an empty set. `wake` receives the UIDs of pods whose deferred resize may now fit.
    pub fn new(wake: mpsc::UnboundedSender<String>) -> Self {
        PodAllocations { wake: Some(wake), ..PodAllocations::default() }
    }

    /// Admits the pod if it fits alongside the admitted pods and those in `listed` that ran before the kubelet
    /// restarted and have not been synced yet.
    pub fn admit(&self, pod: &Arc<Pod>, listed: &[Arc<Value>], node: &Node) -> Result<(), PodFailure> {
        let mut pods = self.pods.lock();
        let others = other_pods(pod, &pods, listed);
        let others: Vec<&Pod> = others.iter().map(AsRef::as_ref).collect();
        admission::admit(pod, &others, node)?;
        pods.insert(pod.metadata.uid.clone(), Arc::clone(pod));
        Ok(())
    }

    /// Returns true if an admitted pod is no longer among the API server's pods in `listed`. That happens when a pod is
    /// deleted with a grace period of zero, until its containers have stopped.
    pub fn has_deleted_pods(&self, listed: &[Arc<Value>]) -> bool {
        let is_deleted = is_deleted(listed);
        self.pods.lock().values().any(|pod| is_deleted(pod))
    }

    /// Returns true if the pod could be admitted once the deleted pods have stopped.
    pub fn fits_without_deleted_pods(&self, pod: &Pod, listed: &[Arc<Value>], node: &Node) -> bool {
        let is_deleted = is_deleted(listed);
        let others = other_pods(pod, &self.pods.lock(), listed);
        let staying: Vec<&Pod> = others.iter().map(AsRef::as_ref).filter(|other| !is_deleted(other)).collect();
        admission::admit(pod, &staying, node).is_ok()
    }

    /// Stops counting the deleted pods, although they may still run.
    pub fn remove_deleted_pods(&self, list: impl FnOnce() -> Vec<Arc<Value>>) {
        // In the other order, a pod that is admitted in between would look deleted.
        let admitted = self.pods();
        let listed = list();
        let is_deleted = is_deleted(&listed);
        admitted.iter().filter(|pod| is_deleted(pod)).for_each(|pod| self.remove(&pod.metadata.uid));
    }

    /// Selects the pods to preempt for a critical pod. Returns none if preemption would not get it admitted.
    ///
    /// # Errors
    /// Preempting every candidate would not free enough resources.
    pub fn preemption_victims(
        &self,
        pod: &Arc<Pod>,
        listed: &[Arc<Value>],
        node: &Node,
    ) -> Result<Vec<Arc<Pod>>, PodFailure> {
        if !pod.is_critical() {
            return Ok(Vec::new());
        }
        let others = other_pods(pod, &self.pods.lock(), listed);
        let all: Vec<&Pod> = others.iter().map(AsRef::as_ref).collect();
        if admission::admit(pod, &all, node) != admission::resources(pod, &all, node) {
            // Rejected for a reason other than resources.
            return Ok(Vec::new());
        }
        let missing: preemption::Shortfall =
            admission::insufficient_resources(pod, &all, node).iter().map(InsufficientResource::missing).collect();
        let victims = preemption::victims(pod, &all, &missing).map_err(|still| preemption::rejection(&still))?;
        let is_victim = |p: &Pod| victims.iter().any(|v| v.metadata.uid == p.metadata.uid);
        let rest: Vec<&Pod> = all.iter().copied().filter(|p| !is_victim(p)).collect();
        Ok(match admission::admit(pod, &rest, node) {
            Ok(()) => others.iter().filter(|p| is_victim(p)).cloned().collect(),
            Err(_) => Vec::new(),
        })
    }

    /// Adds an already running pod, restoring its allocation from its status.
    pub fn adopt(&self, pod: &Arc<Pod>) {
        let mut allocated = Pod::clone(pod);
        restore(&mut allocated);
        self.pods.lock().entry(pod.metadata.uid.clone()).or_insert_with(|| Arc::new(allocated));
    }

    /// Returns the latest spec with the allocated resources substituted for the desired ones.
    pub fn allocated_pod(&self, pod: &Arc<Pod>) -> Arc<Pod> {
        let allocated = self.pods.lock().get(&pod.metadata.uid).cloned();
        match allocated {
            Some(allocated) if resources_differ(pod, &allocated) => Arc::new(with_resources_of(pod, &allocated)),
            _ => Arc::clone(pod),
        }
    }

    /// Allocates the pod's desired resources if they fit; otherwise defers the resize.
    pub fn resize(&self, pod: &Arc<Pod>, node: &Node) -> Result<(), PodFailure> {
        let mut pods = self.pods.lock();
        let others: Vec<&Pod> =
            pods.values().filter(|p| p.metadata.uid != pod.metadata.uid).map(AsRef::as_ref).collect();
        if let Err(failure) = admission::resources(pod, &others, node) {
            self.waiting.lock().insert(pod.metadata.uid.clone());
            return Err(failure);
        }
        pods.insert(pod.metadata.uid.clone(), Arc::clone(pod));
        self.retry_deferred();
        Ok(())
    }

    /// Releases the pod's allocation and retries deferred resizes.
    pub fn remove(&self, uid: &str) {
        if self.pods.lock().remove(uid).is_none() {
            return;
        }
        self.removed.notify_waiters();
        self.retry_deferred();
    }

    fn retry_deferred(&self) {
        for waiting in std::mem::take(&mut *self.waiting.lock()) {
            self.wake.as_ref().map(|wake| wake.send(waiting));
        }
    }

    pub fn pods(&self) -> Vec<Arc<Pod>> {
        self.pods.lock().values().cloned().collect()
    }
}

/// Lists the other pods on the node: admitted ones and those that ran before the kubelet restarted.
fn other_pods(pod: &Pod, pods: &HashMap<String, Arc<Pod>>, listed: &[Arc<Value>]) -> Vec<Arc<Pod>> {
    let running = listed
        .iter()
        .filter(|object| has_run(object) && !pods.contains_key(uid(object)) && uid(object) != pod.metadata.uid)
        .filter_map(|object| Pod::from_value(object).ok().map(Arc::new));
    pods.values().filter(|p| p.metadata.uid != pod.metadata.uid).cloned().chain(running).collect()
}

/// Returns a test for pods that came from the API server, but are missing from its list.
fn is_deleted(listed: &[Arc<Value>]) -> impl Fn(&Pod) -> bool {
    let listed: HashSet<&str> = listed.iter().map(|object| uid(object)).collect();
    move |pod| !pod.is_static() && !listed.contains(pod.metadata.uid.as_str())
}

fn uid(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap_or_default()
}

/// Checks that a kubelet started the pod and has not reported a terminal phase.
fn has_run(object: &Value) -> bool {
    let status = &object["status"];
    let mirror = object["metadata"]["annotations"][crate::pod::MIRROR_ANNOTATION].is_string();
    !mirror && status["startTime"].is_string() && !matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
}

/// Checks whether the desired resources of the pod or of any container differ from the allocated ones.
pub fn resources_differ(desired: &Pod, allocated: &Pod) -> bool {
    desired.spec.resources != allocated.spec.resources
        || desired
            .init_and_main_containers()
            .zip(allocated.init_and_main_containers())
            .any(|(w, g)| w.name == g.name && w.resources != g.resources)
}

fn with_resources_of(pod: &Pod, allocated: &Pod) -> Pod {
    let mut pod = pod.clone();
    let spec = &mut pod.spec;
    spec.resources.clone_from(&allocated.spec.resources);
    for container in spec.init_containers.iter_mut().chain(&mut spec.containers) {
        if let Some(before) = allocated.container(&container.name) {
            container.resources = before.resources.clone();
        }
    }
    pod
}

/// Replaces the desired requests and limits with those in the pod's status.
fn restore(pod: &mut Pod) {
    let status = pod.status.clone();
    let spec = &mut pod.spec;
    if let Some(own) = spec.resources.as_mut().filter(|_| status["resources"].is_object()) {
        restore_pod_level(&mut own.requests, &status["allocatedResources"], &spec.overhead);
        restore_pod_level(&mut own.limits, &status["resources"]["limits"], &spec.overhead);
    }
    let lists = [("initContainerStatuses", &mut spec.init_containers), ("containerStatuses", &mut spec.containers)];
    for (list, containers) in lists {
        for container in containers.iter_mut() {
            let found = status[list].as_array().into_iter().flatten().find(|s| s["name"] == container.name.as_str());
            if let Some(known) = found {
                restore_one(container, known);
            }
        }
    }
}

fn restore_pod_level(amounts: &mut Map, reported: &Value, overhead: &Map) {
    amounts.retain(|name, text| {
        let Some(total) = quantity(&reported[name]) else { return false };
        let allocated =
            overhead.get(name).and_then(|more| Quantity::parse(more).ok()).map_or(total, |more| total.sub(more));
        if Quantity::parse(text) != Ok(allocated) {
            *text = allocated.to_string();
        }
        true
    });
}

fn restore_one(container: &mut Container, status: &Value) {
    let map = |value: &Value| -> Option<Map> {
        let fields = value.as_object()?;
        Some(fields.iter().filter_map(|(k, v)| Some((k.clone(), v.as_str()?.to_owned()))).collect())
    };
    if let Some(requests) = map(&status["allocatedResources"]) {
        container.resources.requests = requests;
        if let Some(limits) = map(&status["resources"]["limits"]) {
            container.resources.limits = limits;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod(uid: &str, cpu: &str) -> Arc<Pod> {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
        Arc::new(Pod::from_value(&json!({"metadata": {"uid": uid}, "spec": {"containers": [container]}})).unwrap())
    }

    fn node() -> Node {
        let allocatable = [("cpu", "2"), ("pods", "10")];
        Node { allocatable: allocatable.map(|(k, v)| (k.to_owned(), v.to_owned())).into(), ..Node::default() }
    }

    #[test]
    fn admission_counts_admitted_and_previously_running_pods() {
        let admitted = PodAllocations::default();
        admitted.admit(&pod("a", "1"), &[], &node()).unwrap();
        assert!(admitted.admit(&pod("b", "1500m"), &[], &node()).is_err());
        let old = json!({"metadata": {"uid": "o"}, "status": {"startTime": "2026-01-01T00:00:00Z"},
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "800m"}}}]}});
        assert!(admitted.admit(&pod("c", "500m"), &[Arc::new(old)], &node()).is_err());
        admitted.remove("a");
        admitted.admit(&pod("b", "1500m"), &[], &node()).unwrap();
        assert_eq!(admitted.pods().len(), 1);
    }

    #[test]
    fn a_pod_waits_only_for_what_deleted_pods_hold() {
        let admitted = PodAllocations::default();
        for uid in ["kept", "deleted"] {
            admitted.admit(&pod(uid, "1"), &[], &node()).unwrap();
        }
        let listed = ["kept", "deleted"].map(|uid| Arc::new(json!({"metadata": {"uid": uid}})));
        let state = |listed, cpu| {
            (admitted.has_deleted_pods(listed), admitted.fits_without_deleted_pods(&pod("new", cpu), listed, &node()))
        };
        assert_eq!(state(&listed[..], "1"), (false, false));
        assert_eq!(state(&listed[..1], "1"), (true, true));
        assert_eq!(state(&listed[..1], "1500m"), (true, false));
        admitted.remove_deleted_pods(|| listed[..1].to_vec());
        assert_eq!(state(&listed[..1], "1500m"), (false, false));
        admitted.admit(&pod("new", "1"), &listed[..1], &node()).unwrap();
    }

    #[test]
    fn a_critical_pod_preempts_only_if_that_admits_it() {
        let admitted = PodAllocations::default();
        for (uid, cpu) in [("a", "1"), ("b", "800m")] {
            admitted.admit(&pod(uid, cpu), &[], &node()).unwrap();
        }
        let mut critical = Pod::clone(&pod("c", "500m"));
        let displaced = |pod: &Pod| -> Vec<String> {
            let found = admitted.preemption_victims(&Arc::new(pod.clone()), &[], &node()).unwrap();
            found.iter().map(|p| p.metadata.uid.clone()).collect()
        };
        assert!(displaced(&critical).is_empty());
        critical.spec.priority = Some(crate::pod::CRITICAL_PRIORITY);
        assert_eq!(displaced(&critical), ["b"]);
        critical.spec.node_selector.insert("nosuch".into(), "label".into());
        assert!(displaced(&critical).is_empty(), "it could not run here anyway");
        let mut large = Pod::clone(&pod("l", "3"));
        large.spec.priority = Some(crate::pod::CRITICAL_PRIORITY);
        let failure = admitted.preemption_victims(&Arc::new(large), &[], &node()).unwrap_err();
        assert_eq!(failure.reason, "UnexpectedAdmissionError");
    }

    #[test]
    fn a_resize_takes_effect_when_there_is_room() {
        let admitted = PodAllocations::default();
        admitted.admit(&pod("a", "1"), &[], &node()).unwrap();
        admitted.admit(&pod("b", "500m"), &[], &node()).unwrap();
        let larger = pod("a", "1800m");
        assert_eq!(admitted.resize(&larger, &node()).unwrap_err().reason, "OutOfcpu");
        assert_eq!(admitted.allocated_pod(&larger).spec.containers[0].resources.requests["cpu"], "1");
        admitted.remove("b");
        admitted.resize(&larger, &node()).unwrap();
        assert_eq!(admitted.allocated_pod(&larger).spec.containers[0].resources.requests["cpu"], "1800m");
    }

    #[test]
    fn a_pod_that_shrinks_wakes_a_deferred_one() {
        let (wake, mut woken) = mpsc::unbounded_channel();
        let admitted = PodAllocations::new(wake);
        admitted.admit(&pod("a", "1"), &[], &node()).unwrap();
        admitted.admit(&pod("b", "1"), &[], &node()).unwrap();
        admitted.resize(&pod("a", "1500m"), &node()).unwrap_err();
        admitted.resize(&pod("b", "500m"), &node()).unwrap();
        assert_eq!(woken.try_recv().unwrap(), "a");
    }

    #[test]
    fn a_pod_level_resize_that_was_deferred_stays_so_after_a_restart() {
        let with = |cpu: &str| {
            let spec = json!({"resources": {"requests": {"cpu": cpu}}, "overhead": {"cpu": "100m"}});
            let status = json!({"allocatedResources": {"cpu": "600m"}, "resources": {"requests": {"cpu": "600m"}}});
            Arc::new(Pod::from_value(&json!({"metadata": {"uid": "a"}, "spec": spec, "status": status})).unwrap())
        };
        let admitted = PodAllocations::default();
        admitted.admit(&pod("b", "1"), &[], &node()).unwrap();
        admitted.adopt(&with("1"));
        admitted.resize(&with("1"), &node()).unwrap_err();
        assert_eq!(admitted.allocated_pod(&with("1")), with("500m"));
        admitted.remove("b");
        admitted.resize(&with("1"), &node()).unwrap();
        assert_eq!(admitted.allocated_pod(&with("1")), with("1"));
    }

    #[test]
    fn allocations_are_restored_from_the_status() {
        let mut running = Pod::clone(&pod("a", "3"));
        running.status = json!({"containerStatuses": [{"name": "c", "allocatedResources": {"cpu": "1"}}]});
        let running = Arc::new(running);
        let admitted = PodAllocations::default();
        admitted.adopt(&running);
        assert_eq!(admitted.allocated_pod(&running).spec.containers[0].resources.requests["cpu"], "1");
    }
}
