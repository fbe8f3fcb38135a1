//! VolumeRestrictions: rejects nodes on which another pod uses the same inline disk, and rejects a second pod for a
//! claim with access mode ReadWriteOncePod.

use apimachinery::tree;
use serde_json::Value;

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::objects::Volume;
use crate::pod::Pod;
use crate::status::Status;

pub struct VolumeRestrictions;

impl Plugin for VolumeRestrictions {
    fn name(&self) -> &'static str {
        "VolumeRestrictions"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let pod = cycle.pod;
        let namespace = &pod.spec.namespace;
        let volumes = &pod.spec.restricted_volumes;
        let is_exclusive_and_used = |(name, _is_ephemeral): (String, bool)| {
            let claim = cycle.cache.volumes.claim(namespace, &name);
            let is_exclusive =
                claim.is_some_and(|c| c.spec.access_modes.iter().any(|mode| &**mode == "ReadWriteOncePod"));
            is_exclusive && cycle.cache.claim_users(namespace, &name) > 0
        };
        let has_claim_conflict = pod.volume_claims().any(is_exclusive_and_used);
        if !has_claim_conflict && volumes.is_empty() {
            return None;
        }
        Some(Box::new(move |info| {
            let mut used = info.pods.iter().flat_map(|other| &other.spec.restricted_volumes);
            if used.any(|used| volumes.iter().any(|volume| is_conflict(volume, used))) {
                return Some(Status::unschedulable("node(s) had no available disk"));
            }
            let reason = "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode";
            has_claim_conflict.then(|| Status::unschedulable(reason))
        }))
    }

    fn queueing_hint(&self, _: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        matches!(
            event,
            ClusterEvent::AssignedPodDeleted(_) | ClusterEvent::Node { old: None, .. } | ClusterEvent::Storage { .. }
        )
    }
}

/// Tells whether two volumes are the same disk and cannot be mounted on one node at the same time.
fn is_conflict(a: &Volume, b: &Volume) -> bool {
    let any_writes = |a: &Value, b: &Value| a["readOnly"] != true || b["readOnly"] != true;
    let disks_conflict = |a: &Option<Value>, b: &Option<Value>, id: &str, can_share_reads: bool| match (a, b) {
        (Some(a), Some(b)) => {
            tree::str_at(a, &[id]) == tree::str_at(b, &[id]) && (!can_share_reads || any_writes(a, b))
        }
        _ => false,
    };
    let rbd_conflicts = match (&a.rbd, &b.rbd) {
        (Some(a), Some(b)) => {
            let shares_monitor =
                tree::items(a, &["monitors"]).iter().any(|monitor| tree::items(b, &["monitors"]).contains(monitor));
            let same_image = tree::str_at(a, &["pool"]) == tree::str_at(b, &["pool"])
                && tree::str_at(a, &["image"]) == tree::str_at(b, &["image"]);
            shares_monitor && same_image && any_writes(a, b)
        }
        _ => false,
    };
    // The last argument is `can_share_reads`: only an EBS volume cannot be shared even if both mounts are read-only.
    disks_conflict(&a.gce_persistent_disk, &b.gce_persistent_disk, "pdName", true)
        || disks_conflict(&a.aws_elastic_block_store, &b.aws_elastic_block_store, "volumeID", false)
        || disks_conflict(&a.iscsi, &b.iscsi, "iqn", true)
        || rbd_conflicts
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn conflicting_disks() {
        // Each row has two volumes and whether they conflict.
        let cases = [
            (json!({"gcePersistentDisk": {"pdName": "a"}}), json!({"gcePersistentDisk": {"pdName": "a"}}), true),
            (json!({"gcePersistentDisk": {"pdName": "a"}}), json!({"gcePersistentDisk": {"pdName": "b"}}), false),
            (json!({"iscsi": {"iqn": "a", "readOnly": true}}), json!({"iscsi": {"iqn": "a", "readOnly": true}}), false),
            (
                json!({"rbd": {"monitors": ["x", "y"], "image": "i", "pool": "p"}}),
                json!({"rbd": {"monitors": ["y"], "image": "i", "pool": "p"}}),
                true,
            ),
        ];
        for (a, b, expected) in cases {
            let read = |v: &Value| serde_json::from_value(v.clone()).unwrap();
            assert_eq!(is_conflict(&read(&a), &read(&b)), expected, "{a} {b}");
        }
    }
}
