//! Tells whether a fenced Node's pods and volumes have left. No tenant's pod may keep a machine off.
//! Of a Node that goes to sleep, it tells whether it has only the pods that a drain leaves.

use apimachinery::field_mask::FieldMask::{self, Keep, Only};
use apimachinery::{meta, tree};
use client::{Client, ListParams, Resource, resource};
use component_helpers::taints::tolerates;
use serde_json::Value;

use super::kinds::{Cause, Machine, out_of_service};

const ATTACHMENTS: Resource = Resource::new("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", false);
const ITEM: FieldMask = Only(&[
    (
        "metadata",
        Only(&[
            ("creationTimestamp", Keep),
            ("deletionTimestamp", Keep),
            ("deletionGracePeriodSeconds", Keep),
            ("ownerReferences", Keep),
        ]),
    ),
    ("spec", Only(&[("nodeName", Keep), ("tolerations", Keep), ("volumes", Keep)])),
    ("status", Only(&[("phase", Keep)])),
]);
static LIST: FieldMask = Only(&[("metadata", Keep), ("items", ITEM)]);

pub async fn is_complete(client: &Client, machine: &Machine) -> Result<bool, client::Error> {
    let client = client.with_mask(&LIST);
    let node = machine.metadata.name.as_str();
    let fenced_at = machine.operation().map_or("", |operation| &operation.since);
    let mut params =
        ListParams { field_selector: format!("spec.nodeName={node}"), limit: 250, ..ListParams::default() };
    let is_sleeper = machine.cause() == Some(Cause::Sleep);
    let mut keeps_volumes = false;
    loop {
        let page = client.list(resource::PODS, None, &params).await?;
        if page.items.iter().any(|pod| if is_sleeper { is_workload(pod) } else { must_leave(pod, fenced_at) }) {
            return Ok(false);
        }
        keeps_volumes |= page.items.iter().any(uses_claims);
        params.continue_token = page.continue_token;
        if params.continue_token.is_empty() {
            break;
        }
    }
    if is_sleeper {
        return Ok(true);
    }
    let attachments = client.list(ATTACHMENTS, None, &ListParams::default()).await?.items;
    Ok(!attachments.iter().any(|attachment| must_detach(attachment, node, keeps_volumes)))
}

fn is_finished(pod: &Value) -> bool {
    matches!(tree::str_at(pod, &["status", "phase"]), "Succeeded" | "Failed")
}

/// The Node owns the mirrors of its static pods.
fn is_workload(pod: &Value) -> bool {
    let owners = tree::items(pod, &["metadata", "ownerReferences"]);
    !is_finished(pod) && !owners.iter().any(|owner| owner["kind"] == "DaemonSet" || owner["kind"] == "Node")
}

/// A pod that is younger than the fence never ran there, and one without a grace period waits only for finalizers.
fn must_leave(pod: &Value, fenced_at: &str) -> bool {
    let taint = out_of_service();
    let stays = tree::items(pod, &["spec", "tolerations"]).iter().any(|toleration| tolerates(toleration, &taint));
    meta::creation_timestamp(pod) <= fenced_at
        && meta::deletion_grace_period_seconds(pod).map_or(!stays && !is_finished(pod), |seconds| seconds > 0)
}

fn uses_claims(pod: &Value) -> bool {
    let is_claim = |volume: &Value| tree::has(volume, "persistentVolumeClaim") || tree::has(volume, "ephemeral");
    !is_finished(pod) && tree::items(pod, &["spec", "volumes"]).iter().any(is_claim)
}

/// The attachments of pods that stay are never deleted.
fn must_detach(attachment: &Value, node: &str, keeps_volumes: bool) -> bool {
    attachment["spec"]["nodeName"] == node && (!keeps_volumes || meta::deletion_timestamp(attachment).is_some())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_drained_node_has_no_workload() {
        for (owner, phase, expected) in
            [("StatefulSet", "Pending", true), ("Job", "Failed", false), ("DaemonSet", "", false), ("Node", "", false)]
        {
            let pod = json!({"metadata": {"ownerReferences": [{"kind": owner}]}, "status": {"phase": phase}});
            assert_eq!(is_workload(&pod), expected, "{pod}");
        }
    }

    #[test]
    fn only_what_will_leave_is_awaited() {
        let tolerant = json!({"tolerations": [{"operator": "Exists"}]});
        for (pod, expected) in [
            (json!({}), true),
            (json!({"spec": {"tolerations": [{"key": "node.kubernetes.io/unreachable", "operator": "Exists"}]}}), true),
            (json!({"spec": tolerant}), false),
            (json!({"spec": tolerant, "metadata": {"deletionGracePeriodSeconds": 30}}), true),
            (json!({"metadata": {"deletionGracePeriodSeconds": 0}}), false),
            (json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:01Z"}}), false),
            (json!({"status": {"phase": "Succeeded"}}), false),
        ] {
            assert_eq!(must_leave(&pod, "2026-01-01T00:00:00Z"), expected, "{pod}");
        }
        assert!(uses_claims(&json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "a"}}]}})));
        let mut attachment = json!({"spec": {"nodeName": "a"}});
        assert!(must_detach(&attachment, "a", false));
        assert!(!must_detach(&attachment, "b", false) && !must_detach(&attachment, "a", true));
        attachment["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert!(must_detach(&attachment, "a", true));
    }
}
