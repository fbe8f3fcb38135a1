//! VolumeZone: rejects nodes outside the zone or region in the labels of the pod's PersistentVolumes.

use crate::cache::Cache;
use crate::framework::{ClusterEvent, Cycle, Filter, Plugin};
use crate::objects::Labels;
use crate::pod::Pod;
use crate::selectors::label;
use crate::status::Status;

pub struct VolumeZone;

const TOPOLOGY_LABELS: [&str; 4] = [
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

impl Plugin for VolumeZone {
    fn name(&self) -> &'static str {
        "VolumeZone"
    }

    fn filter<'a>(&'a self, cycle: &Cycle<'a>) -> Option<Filter<'a>> {
        let volumes = &cycle.cache.volumes;
        // Collect the labels of those volumes of the pod that have a topology label.
        let mut volume_labels: Vec<&'a Labels> = Vec::new();
        for (name, _) in cycle.pod.volume_claims() {
            let Some(claim) = volumes.claim(&cycle.pod.spec.namespace, &name) else { continue };
            let Some(volume) = volumes.volume(&claim.spec.volume_name) else { continue };
            let labels = &volume.object.metadata.labels;
            if TOPOLOGY_LABELS.iter().any(|key| labels.contains_key(*key)) {
                volume_labels.push(labels);
            }
        }
        if volume_labels.is_empty() {
            return None;
        }
        Some(Box::new(move |info| {
            let matches = volume_labels.iter().all(|volume| matches_topology(volume, &info.node.labels));
            (!matches).then(|| Status::unresolvable("node(s) had no available volume zone"))
        }))
    }

    fn queueing_hint(&self, _: &Pod, event: &ClusterEvent, _: &Cache) -> bool {
        matches!(event, ClusterEvent::Node { .. } | ClusterEvent::Storage { .. })
    }
}

/// Tells whether a node is in the volume's zone and region. A node without any topology label matches every volume; a
/// volume can name several zones, separated by `__`.
fn matches_topology(volume: &Labels, node: &Labels) -> bool {
    let matches = |key: &&str| {
        let Some(zones) = label(volume, key) else { return true };
        // A volume's beta label also matches the node's stable one, but not the other way round.
        let stable_key = key.replace("failure-domain.beta.", "topology.");
        let node_zone = label(node, key).or_else(|| label(node, &stable_key));
        node_zone.is_some_and(|zone| zones.split("__").any(|z| z == zone))
    };
    let node_has_topology = TOPOLOGY_LABELS.iter().any(|key| node.contains_key(*key));
    !node_has_topology || TOPOLOGY_LABELS.iter().all(matches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn volumes_match_nodes_by_zone() {
        let zone = "topology.kubernetes.io/zone";
        let beta_zone = "failure-domain.beta.kubernetes.io/zone";
        for (volume, node, expected) in [
            (json!({beta_zone: "a"}), json!({zone: "a"}), true),
            (json!({beta_zone: "a"}), json!({zone: "b"}), false),
            (json!({zone: "a"}), json!({beta_zone: "a"}), false),
            (json!({zone: "a"}), json!({zone: "a"}), true),
            (json!({zone: "a__b"}), json!({zone: "b"}), true),
            (json!({zone: "a"}), json!({zone: "b"}), false),
            (json!({zone: "a"}), json!({}), true),
            (json!({}), json!({zone: "b"}), true),
        ] {
            let labels = |value: &Value| value.as_object().unwrap().clone();
            assert_eq!(matches_topology(&labels(&volume), &labels(&node)), expected, "{volume} {node}");
        }
    }
}
