//! VolumeBinding: filters nodes that cannot use the pod's bound volumes or that have no volumes for its unbound claims.

use serde_json::Value;

use crate::cache::Cache;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::plugins::args::{deny_unknown_fields, number};
use crate::pod::Pod;
use crate::status::Status;
use crate::volumes::{ClaimState, PodVolumeClaims};

pub struct VolumeBinding;

impl VolumeBinding {
    pub fn from_args(args: &Value) -> Result<Self, FieldError> {
        deny_unknown_fields(args, &["bindTimeoutSeconds"])?;
        number(args, "bindTimeoutSeconds", 600, 0..=i64::MAX)?;
        Ok(VolumeBinding)
    }
}

impl Plugin for VolumeBinding {
    fn name(&self) -> &'static str {
        "VolumeBinding"
    }

    fn pre_filter(&self, cycle: &Cycle<'_>) -> Result<(), Status> {
        let pod = cycle.pod;
        let volumes = &cycle.cache.volumes;
        for (name, is_ephemeral) in pod.volume_claims() {
            let Some(claim) = volumes.claim(&pod.spec.namespace, &name) else {
                return Err(Status::unresolvable(if is_ephemeral {
                    format!("waiting for ephemeral volume controller to create the persistentvolumeclaim {name:?}")
                } else {
                    format!("persistentvolumeclaim {name:?} not found")
                }));
            };
            let meta = &claim.metadata;
            if &*claim.status.phase == "Lost" {
                let volume = &claim.spec.volume_name;
                let reason =
                    format!("persistentvolumeclaim {name:?} bound to non-existent persistentvolume {volume:?}");
                return Err(Status::unresolvable(reason));
            }
            if meta.deletion_timestamp.is_some() {
                return Err(Status::unresolvable(format!("persistentvolumeclaim {name:?} is being deleted")));
            }
            let is_owned = || meta.owner_references.iter().any(|o| o.controller && *o.uid == *pod.uid);
            if is_ephemeral && !is_owned() {
                let claim = format!("{}/{}", meta.namespace, meta.name);
                let pod = pod.key();
                let reason = format!("PVC {claim:?} was not created for pod {pod:?} (pod is not owner)");
                return Err(Status::unresolvable(reason));
            }
            if volumes.claim_state(claim) == ClaimState::Immediate {
                return Err(Status::unresolvable("pod has unbound immediate PersistentVolumeClaims"));
            }
        }
        Ok(())
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        if cycle.pod.spec.volume_claims.is_empty() {
            return None;
        }
        let volumes = &cycle.cache.volumes;
        let PodVolumeClaims { bound, delay_binding } = volumes.pod_volume_claims(cycle.pod);
        Some(Box::new(move |info| {
            if bound.iter().any(Option::is_none) {
                let reason = "node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)";
                return Some(Status::unresolvable(reason));
            }
            if !bound.iter().flatten().all(|volume| volume.is_available_on(&info.node)) {
                return Some(Status::unresolvable("node(s) had volume node affinity conflict"));
            }
            if volumes.find_pod_volumes(&delay_binding, &info.node).is_none() {
                return Some(Status::unresolvable("node(s) didn't find available persistent volumes to bind"));
            }
            None
        }))
    }

    fn queueing_hint(&self, _: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        match event {
            ClusterEvent::Node { old: None, .. } | ClusterEvent::Storage => true,
            ClusterEvent::Node { old: Some(old), new } => old.labels != new.labels,
            ClusterEvent::NodeDeleted
            | ClusterEvent::AssignedPod { .. }
            | ClusterEvent::AssignedPodDeleted(_)
            | ClusterEvent::Devices => false,
        }
    }
}
