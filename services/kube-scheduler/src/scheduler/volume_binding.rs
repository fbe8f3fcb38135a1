//! Binding of volumes before a pod is bound: the scheduler writes its selection, waits until the volume controller or a
//! provisioner has bound all claims, and then binds the pod.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use client::follow::Delta;
use scheduler_framework::framework::ClusterEvent;
use scheduler_framework::informers::Update;
use scheduler_framework::node::Node;
use scheduler_framework::pod::Pod;
use scheduler_framework::volumes::{BindingError, PodVolumes, Volumes, WrittenVersions};

use super::Scheduler;

/// A pod whose volumes are being bound.
#[derive(Debug)]
struct VolumeBind {
    pod: Arc<Pod>,
    pod_volumes: PodVolumes,
    deadline: Instant,
    /// Set once the selection is in the API.
    written: Option<WrittenVersions>,
}

/// All pods whose volumes are being bound, by uid.
#[derive(Debug, Default)]
pub struct VolumeBinds(HashMap<Arc<str>, VolumeBind>);

impl VolumeBinds {
    /// Returns the time when the first of them times out.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.0.values().map(|bind| bind.deadline).min()
    }
}

/// Selects volumes for a pod's unbound claims. `None` if all claims are bound.
pub fn select_volumes(volumes: &Volumes, pod: &Pod, node: &Node) -> Option<PodVolumes> {
    if pod.spec.volume_claims.is_empty() {
        return None;
    }
    let claims = volumes.pod_volume_claims(pod);
    volumes.find_pod_volumes(&claims.delay_binding, node).ok().filter(|selected| *selected != PodVolumes::default())
}

impl Scheduler {
    pub(super) fn handle_storage_update(&mut self, update: Update) {
        let claim = match &update {
            Update::PersistentVolumeClaim(Delta::Applied(claim)) => {
                Some((claim.metadata.namespace.clone(), claim.metadata.name.clone()))
            }
            Update::PersistentVolumeClaim(Delta::Deleted(id)) => Some((id.namespace.clone(), id.name.clone())),
            Update::PersistentVolume(Delta::Applied(volume)) => {
                volume.spec.claim_ref.as_ref().map(|claim| (claim.namespace.clone(), claim.name.clone()))
            }
            _ => None,
        };
        if !update.store(&mut self.cache) {
            return;
        }
        self.requeue_pods(ClusterEvent::Storage { claim });
        self.check_volume_binds();
    }

    /// Assumes the selected volumes and writes them; the pod is bound when its claims are.
    pub(super) fn bind_volumes(&mut self, pod: Arc<Pod>, pod_volumes: PodVolumes) {
        self.cache.volumes.assume(&pod_volumes, &pod.node_name);
        self.writer.write_volumes(&pod, &pod_volumes);
        let deadline = Instant::now() + self.bind_timeout(&pod);
        let bind = VolumeBind { pod: Arc::clone(&pod), pod_volumes, deadline, written: None };
        self.volume_binds.0.insert(Arc::clone(&pod.uid), bind);
    }

    pub(super) fn volumes_written(&mut self, uid: &str, versions: WrittenVersions) {
        if let Some(bind) = self.volume_binds.0.get_mut(uid) {
            bind.written = Some(versions);
        }
        self.check_volume_binds();
    }

    /// Binds the pods whose claims are all bound, and gives up on those whose claims cannot be bound any more.
    pub(super) fn check_volume_binds(&mut self) {
        let mut finished = Vec::new();
        for (uid, bind) in &self.volume_binds.0 {
            let Some(written) = &bind.written else { continue };
            let result = match self.cache.slot(&bind.pod.node_name) {
                Some(slot) => {
                    self.cache.volumes.check_bindings(&bind.pod_volumes, written, &self.cache.node_info(slot).node)
                }
                None => Err(BindingError::NodeNotFound((&*bind.pod.node_name).into())),
            };
            match result {
                Ok(false) => {}
                Ok(true) => finished.push((Arc::clone(uid), None)),
                Err(error) => finished.push((Arc::clone(uid), Some(error))),
            }
        }
        for (uid, error) in finished {
            match error {
                Some(error) => self.fail_volume_bind(&uid, &error),
                None => {
                    if let Some(bind) = self.volume_binds.0.remove(&uid) {
                        self.cache.volumes.forget(&bind.pod_volumes);
                        self.bind(bind.pod, None);
                    }
                }
            }
        }
    }

    /// Gives up on the pods whose volumes were not bound in time.
    pub(super) fn expire_volume_binds(&mut self, now: Instant) {
        let expired = self.volume_binds.0.iter().filter(|(_, bind)| bind.deadline <= now);
        let expired: Vec<Arc<str>> = expired.map(|(uid, _)| Arc::clone(uid)).collect();
        expired.iter().for_each(|uid| self.fail_volume_bind(uid, &BindingError::Timeout));
    }

    fn fail_volume_bind(&mut self, uid: &str, error: &BindingError) {
        let Some(pod) = self.volume_binds.0.get(uid).map(|bind| Arc::clone(&bind.pod)) else { return };
        self.binding_failed(&pod, &format!("binding volumes: {error}"), false);
        // The claim has its volume, so the next attempt knows the right node. After a provisioner's refusal, in
        // contrast, the back-off lets it correct its capacity first.
        if matches!(error, BindingError::NodeAffinity { .. }) {
            self.queue.end_backoff(uid);
        }
    }

    /// Drops the assumed volumes of a pod that is deleted or whose binding failed. Other pods may wait for them.
    pub(super) fn forget_volumes(&mut self, uid: &str) {
        if let Some(bind) = self.volume_binds.0.remove(uid) {
            self.cache.volumes.forget(&bind.pod_volumes);
            self.requeue_pods(ClusterEvent::Storage { claim: None });
        }
    }
}
