//! NodeVolumeLimits: rejects nodes on which a CSI driver would exceed the number of volumes that it can attach. It also
//! rejects nodes that lack a needed driver whose CSIDriver sets `preventPodSchedulingIfMissing`.

use std::collections::{BTreeMap, BTreeSet};

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::pod::Pod;
use crate::status::Status;
use crate::volumes::Volumes;

pub struct NodeVolumeLimits;

/// Volume handles by driver. A volume that several pods use counts once.
type AttachedVolumes<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

impl Plugin for NodeVolumeLimits {
    fn name(&self) -> &'static str {
        "NodeVolumeLimits"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let volumes = &cycle.cache.volumes;
        let mut new_volumes = AttachedVolumes::new();
        add_volumes(&mut new_volumes, cycle.pod, volumes);
        let required = volumes.required_drivers(cycle.pod);
        if new_volumes.is_empty() && required.is_empty() {
            return None;
        }
        Some(Box::new(move |info| {
            if let Some(driver) = required.iter().find(|driver| !volumes.is_installed(&info.node.name, driver)) {
                return Some(Status::unschedulable(format!("{driver} CSI driver is not installed on the node")));
            }
            let limit = |driver: &str| volumes.limit(&info.node.name, driver);
            // Skip counting the node's volumes if none of the pod's drivers has a limit there.
            if !new_volumes.keys().any(|driver| limit(driver).is_some()) {
                return None;
            }
            let mut attached = new_volumes.clone();
            for pod in &info.pods {
                add_volumes(&mut attached, pod, volumes);
            }
            let exceeds_limit = |driver: &&str| {
                let count = i64::try_from(attached[driver].len()).unwrap_or(i64::MAX);
                limit(driver).is_some_and(|limit| count > limit)
            };
            let exceeds = new_volumes.keys().any(exceeds_limit);
            exceeds.then(|| Status::unschedulable("node(s) exceed max volume count"))
        }))
    }

    fn queueing_hint(&self, _: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        match event {
            ClusterEvent::AssignedPodDeleted(deleted) => !deleted.spec.volume_claims.is_empty(),
            ClusterEvent::Node { old, .. } => old.is_none(),
            ClusterEvent::Storage { .. } => true,
            ClusterEvent::NodeDeleted | ClusterEvent::AssignedPod { .. } | ClusterEvent::Devices => false,
        }
    }
}

/// Adds the CSI volumes behind the pod's bound claims to `attached`.
fn add_volumes<'a>(attached: &mut AttachedVolumes<'a>, pod: &Pod, volumes: &'a Volumes) {
    for (name, _) in pod.volume_claims() {
        let csi = volumes
            .claim(&pod.spec.namespace, &name)
            .and_then(|claim| volumes.volume(&claim.spec.volume_name))
            .and_then(|volume| volume.object.spec.csi.as_ref());
        if let Some(csi) = csi {
            attached.entry(&csi.driver).or_default().insert(&csi.volume_handle);
        }
    }
}
