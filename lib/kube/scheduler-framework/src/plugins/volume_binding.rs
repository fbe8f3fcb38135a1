//! VolumeBinding: rejects nodes that cannot use the pod's bound volumes or that have no volumes for its unbound claims.
//! It scores the other nodes by the share of their storage that the unbound claims would take.

use apimachinery::tree;
use serde_json::Value;

use crate::cache::Cache;
use crate::field_error::FieldError;
use crate::framework::{ClusterEvent, Cycle, Filter, MAX_NODE_SCORE, Normalize, Plugin, Score};
use crate::node::NodeInfo;
use crate::plugins::args::{deny_unknown_fields, number};
use crate::plugins::shape::{interpolate, read_shape};
use crate::pod::Pod;
use crate::spec::VolumeClaim;
use crate::status::{Code, Status};
use crate::volumes::{ClaimKey, ClaimState, Conflict, PodVolumeClaims};

pub const NAME: &str = "VolumeBinding";

pub struct VolumeBinding {
    /// The points of the scoring curve, as (utilization in percent, score). By default, a lower utilization scores
    /// higher.
    shape: Vec<(i64, i64)>,
}

impl VolumeBinding {
    pub fn from_args(args: &Value) -> Result<Self, FieldError> {
        deny_unknown_fields(args, &["bindTimeoutSeconds", "shape"])?;
        // The plugin only validates the timeout, which defaults to 600 seconds. The value is stored in
        // `Profile::bind_timeout_seconds`.
        number(args, "bindTimeoutSeconds", 600, 0..=i64::MAX)?;
        let is_default = tree::items(args, &["shape"]).is_empty();
        Ok(VolumeBinding { shape: if is_default { vec![(0, MAX_NODE_SCORE), (100, 0)] } else { read_shape(args)? } })
    }

    /// Returns the rounded mean score of the StorageClasses, given their utilizations in percent.
    fn mean_score(&self, utilizations: &[i64]) -> i64 {
        let sum: i64 = utilizations.iter().map(|percent| interpolate(&self.shape, *percent)).sum();
        let count = i64::try_from(utilizations.len()).unwrap_or(i64::MAX).max(1);
        // Adding half the divisor rounds to the nearest integer.
        (sum + count / 2) / count
    }
}

impl Plugin for VolumeBinding {
    fn name(&self) -> &'static str {
        NAME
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
        // `bound` has the volume of each bound claim, or `None` if that volume does not exist. `delay_binding` has the
        // unbound claims, which wait for the choice of a node.
        let PodVolumeClaims { bound, delay_binding } = volumes.pod_volume_claims(cycle.pod);
        Some(Box::new(move |info| {
            let bound_reason = bound.iter().find_map(|volume| match volume {
                None => Some("node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)"),
                Some(volume) if volume.is_available_on(&info.node) => None,
                Some(_) => Some("node(s) didn't match PersistentVolume's node affinity"),
            });
            let unbound_reason = match volumes.find_pod_volumes(&delay_binding, &info.node) {
                Ok(_) => None,
                Err(Conflict::NoVolume) => Some("node(s) didn't find available persistent volumes to bind"),
                Err(Conflict::NotEnoughSpace) => Some("node(s) did not have enough free storage"),
            };
            let reasons: Vec<_> = bound_reason.into_iter().chain(unbound_reason).map(Into::into).collect();
            if reasons.is_empty() { None } else { Some(Status { code: Code::UnschedulableAndUnresolvable, reasons }) }
        }))
    }

    fn score<'a>(&'a self, cycle: &Cycle<'a>, _: &[&'a NodeInfo]) -> Option<Score<'a>> {
        if cycle.pod.spec.volume_claims.is_empty() {
            return None;
        }
        let volumes = &cycle.cache.volumes;
        let unbound = volumes.pod_volume_claims(cycle.pod).delay_binding;
        let score_node = move |info: &NodeInfo| self.mean_score(&volumes.utilizations(&unbound, &info.node));
        Some(Score { of: Box::new(score_node), normalize: Normalize::None })
    }

    fn queueing_hint(&self, pod: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        match event {
            // A new node, or a storage change that is not tied to one claim, can help any pod.
            ClusterEvent::Node { old: None, .. } | ClusterEvent::Storage { claim: None } => true,
            ClusterEvent::Storage { claim: Some(claim) } => may_use(pod, claim),
            ClusterEvent::Node { old: Some(old), new } => old.labels != new.labels,
            ClusterEvent::NodeDeleted
            | ClusterEvent::AssignedPod { .. }
            | ClusterEvent::AssignedPodDeleted(_)
            | ClusterEvent::Devices => false,
        }
    }
}

/// Returns whether the pod may use the claim. An ephemeral volume is treated as matching every claim in the namespace,
/// because one queueing hint is computed for all replicas, and each replica's ephemeral claim has a different name.
fn may_use(pod: &Pod, (namespace, name): &ClaimKey) -> bool {
    let matches = |claim: &VolumeClaim| match claim {
        VolumeClaim::Named(claim_name) => claim_name == name,
        VolumeClaim::Ephemeral(_) => true,
    };
    pod.spec.namespace == **namespace && pod.spec.volume_claims.iter().any(matches)
}
