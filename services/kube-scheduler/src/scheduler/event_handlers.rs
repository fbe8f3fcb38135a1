//! Informer events: they update cache and queue, and retry the pods that a change may help.

use std::sync::Arc;
use std::time::Instant;

use client::follow::Delta;
use scheduler_framework::framework::ClusterEvent;
use scheduler_framework::informers::Update;
use scheduler_framework::node::Node;
use scheduler_framework::objects::{NodeObject, PodObject};
use scheduler_framework::pod::Pod;

use super::{Scheduler, workloads};

impl Scheduler {
    pub(super) fn handle_update(&mut self, update: Update) {
        match update {
            Update::Pod(delta) => self.handle_pod(*delta),
            Update::Node(delta) => self.handle_node(delta),
            Update::Namespace(Delta::Applied(object)) => {
                let meta = object.metadata;
                self.cache.set_namespace(&meta.name, Some(meta.labels));
            }
            Update::Namespace(Delta::Deleted(id)) => self.cache.set_namespace(&id.name, None),
            Update::Namespace(Delta::Synced) => {}
            Update::Service(delta) => self.workloads.update(workloads::SERVICE, delta),
            Update::ReplicaSet(delta) => self.workloads.update(workloads::REPLICA_SET, delta),
            Update::StatefulSet(delta) => self.workloads.update(workloads::STATEFUL_SET, delta),
            Update::ReplicationController(delta) => self.workloads.update(workloads::REPLICATION_CONTROLLER, delta),
            Update::DisruptionBudget(Delta::Applied(budget)) => self.cache.budgets.set(&budget),
            Update::DisruptionBudget(Delta::Deleted(id)) => self.cache.budgets.remove(&id.namespace, &id.name),
            Update::DisruptionBudget(Delta::Synced) => {}
            device @ (Update::ResourceSlice(_)
            | Update::DeviceClass(_)
            | Update::TaintRule(_)
            | Update::ResourceClaim(_)) => {
                self.handle_device_update(device);
            }
            storage => self.handle_storage_update(storage),
        }
    }

    fn handle_node(&mut self, delta: Delta<NodeObject>) {
        match delta {
            Delta::Applied(object) => {
                let new = Arc::new(Node::read(object));
                let old = self.cache.set_node(Arc::clone(&new));
                // Heartbeats change nothing that scheduling depends on.
                if old.as_ref() != Some(&new) {
                    self.requeue_pods(ClusterEvent::Node { old, new });
                }
            }
            Delta::Deleted(id) => {
                self.cache.remove_node(&id.name);
                self.requeue_pods(ClusterEvent::NodeDeleted);
                self.check_volume_binds();
            }
            Delta::Synced => {}
        }
    }

    fn handle_pod(&mut self, delta: Delta<PodObject>) {
        match delta {
            Delta::Applied(object) if matches!(&*object.status.phase, "Succeeded" | "Failed") => {
                self.handle_pod_deletion(&object.metadata.uid);
            }
            Delta::Applied(object) => {
                let pod = Arc::new(Pod::read(object, &mut self.specs));
                if pod.node_name.is_empty() { self.handle_unassigned_pod(pod) } else { self.handle_assigned_pod(pod) }
            }
            Delta::Deleted(id) => self.handle_pod_deletion(&id.uid),
            Delta::Synced => {}
        }
    }

    fn handle_assigned_pod(&mut self, pod: Arc<Pod>) {
        // An assumed pod stays in the queue until its binding completes; others were bound by another client.
        if !self.cache.is_assumed(&pod.uid) {
            self.queue.remove(&pod.uid);
        }
        let old = self.cache.set_pod(Arc::clone(&pod));
        // Status updates of the kubelet do not help other pods.
        let is_same = |old: &Arc<Pod>| Arc::ptr_eq(&old.spec, &pod.spec) && old.terminating == pod.terminating;
        if !old.as_ref().is_some_and(is_same) {
            self.requeue_pods(ClusterEvent::AssignedPod { pod, old });
        }
    }

    fn handle_unassigned_pod(&mut self, pod: Arc<Pod>) {
        // The informer lags behind: the pod has a node already.
        if self.cache.is_assumed(&pod.uid) {
            return;
        }
        if pod.terminating || !self.profiles.contains_key(&pod.spec.scheduler_name) {
            self.queue.remove(&pod.uid);
            return self.cache.remove_nomination(&pod.uid);
        }
        // A nomination that was made here may be missing because the informer lags behind. It has been cleared only if
        // the last state of the pod showed it.
        let was_not_nominated = |known: &Arc<Pod>| known.nominated_node_name().is_empty();
        if !pod.nominated_node_name().is_empty() || !self.queue.get(&pod.uid).is_some_and(was_not_nominated) {
            self.cache.nominate(&pod, pod.nominated_node_name());
        }
        self.queue.add_or_update(pod, Instant::now());
    }

    fn handle_pod_deletion(&mut self, uid: &str) {
        self.queue.remove(uid);
        self.cancel_nomination_report(uid);
        self.failure_reports.remove(uid);
        self.forget_volumes(uid);
        self.claim_writes.stop_waiting(uid);
        self.cache.remove_nomination(uid);
        if let Some(pod) = self.cache.forget_pod(uid) {
            self.requeue_pods(ClusterEvent::AssignedPodDeleted(pod));
        }
    }
}
