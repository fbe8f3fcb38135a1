//! Checks whether a Node has been evacuated, by listing its pods from the API server.
//!
//! - A fenced server, which was powered off for a repair, must stay off until the pods that ran on it are deleted and
//!   their volumes are detached. Only pods that Kubernetes will really remove are awaited, so that no tenant can keep a
//!   server off with a toleration or a finalizer.
//! - A server that goes to sleep for the autoscaler must have only the pods that a drain leaves in place.

use apimachinery::field_mask::FieldMask::{self, Keep, Only};
use client::{Client, ListParams, Resource, resource};
use component_helpers::taints::tolerates;
use metal_api::{Cause, Machine};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::kinds::out_of_service_taint;

// The last argument is `false` because VolumeAttachments are not namespaced.
const VOLUME_ATTACHMENTS: Resource =
    Resource::new("storage.k8s.io", "v1", "volumeattachments", "VolumeAttachment", false);
const PAGE_SIZE: u32 = 250;
/// Selects the fields that [`Pod`] and [`VolumeAttachment`] read. The client skips all other fields of the response,
/// since tenants can make pods very large.
const ITEM_MASK: FieldMask = Only(&[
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
static LIST_MASK: FieldMask = Only(&[("metadata", Keep), ("items", ITEM_MASK)]);

/// The metadata of a pod or a VolumeAttachment. The timestamps stay strings, because a tenant can set a grace period
/// that puts `deletionTimestamp` beyond any valid date.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    creation_timestamp: String,
    deletion_timestamp: Option<String>,
    deletion_grace_period_seconds: Option<i64>,
    owner_references: Vec<api_types::OwnerReference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Pod {
    metadata: Metadata,
    spec: PodSpec,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodSpec {
    tolerations: Vec<Value>,
    volumes: Vec<Volume>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Volume {
    persistent_volume_claim: Option<IgnoredAny>,
    ephemeral: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct VolumeAttachment {
    metadata: Metadata,
    spec: VolumeAttachmentSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeAttachmentSpec {
    node_name: String,
}

/// Returns true if everything that must leave the Machine's Node has left.
pub async fn is_complete(client: &Client, machine: &Machine) -> Result<bool, client::Error> {
    let client = client.with_mask(&LIST_MASK);
    let node = machine.metadata.name.as_str();
    let fenced_at = machine.active_operation().map_or("", |operation| &operation.since);
    let is_going_to_sleep = machine.operation_cause() == Some(Cause::Sleep);
    let mut params =
        ListParams { field_selector: format!("spec.nodeName={node}"), limit: PAGE_SIZE, ..ListParams::default() };
    let mut remaining_pods_use_claims = false;
    loop {
        let page = client.list(resource::PODS, None, &params).await?;
        for item in &page.items {
            let pod: Pod = decode(resource::PODS, item)?;
            let is_awaited = if is_going_to_sleep { pod.is_workload() } else { pod.must_leave(fenced_at) };
            if is_awaited {
                return Ok(false);
            }
            remaining_pods_use_claims |= pod.uses_claims();
        }
        params.continue_token = page.continue_token;
        if params.continue_token.is_empty() {
            break;
        }
    }
    if is_going_to_sleep {
        return Ok(true);
    }
    for item in &client.list(VOLUME_ATTACHMENTS, None, &ListParams::default()).await?.items {
        let attachment: VolumeAttachment = decode(VOLUME_ATTACHMENTS, item)?;
        if attachment.must_detach(node, remaining_pods_use_claims) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn decode<T: DeserializeOwned>(resource: Resource<'_>, item: &Value) -> Result<T, client::Error> {
    client::nulls::from_value(item).map_err(|error| client::Error::Response {
        request: resource.path(None, None, None),
        reason: error.to_string(),
    })
}

impl Pod {
    fn is_finished(&self) -> bool {
        matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    /// Returns true for a pod that a drain removes. DaemonSet pods stay, and so do mirror pods, which the Node owns.
    fn is_workload(&self) -> bool {
        let owners = &self.metadata.owner_references;
        !self.is_finished() && !owners.iter().any(|owner| owner.kind == "DaemonSet" || owner.kind == "Node")
    }

    /// Returns true for a pod that may have run on a fenced Node, and that the out-of-service taint will remove.
    fn must_leave(&self, fenced_at: &str) -> bool {
        // A pod that was created after the server was powered off has never run there. RFC 3339 timestamps in UTC can
        // be compared as strings.
        if self.metadata.creation_timestamp.as_str() > fenced_at {
            return false;
        }
        // Only a terminating pod has a grace period. A period of zero means that the pod has been force-deleted, and
        // only waits for its finalizers.
        if let Some(seconds) = self.metadata.deletion_grace_period_seconds {
            return seconds > 0;
        }
        let taint = out_of_service_taint();
        !self.is_finished() && !self.spec.tolerations.iter().any(|toleration| tolerates(toleration, &taint))
    }

    fn uses_claims(&self) -> bool {
        let is_claim = |volume: &Volume| volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some();
        !self.is_finished() && self.spec.volumes.iter().any(is_claim)
    }
}

impl VolumeAttachment {
    /// Returns true if the server must stay off until this attachment is gone.
    ///
    /// Some pods stay on the Node, and their attachments are never deleted. If any of those pods uses a claim, the
    /// server therefore waits only for the attachments that are already being deleted.
    fn must_detach(&self, node: &str, remaining_pods_use_claims: bool) -> bool {
        self.spec.node_name == node && (!remaining_pods_use_claims || self.metadata.deletion_timestamp.is_some())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse<T: DeserializeOwned>(object: &Value) -> T {
        T::deserialize(object).unwrap()
    }

    #[test]
    fn the_fields_that_are_read_exist() {
        #[derive(Deserialize)]
        #[expect(dead_code, reason = "only the names of the fields are used")]
        struct WithObjectMeta<Spec, Status> {
            metadata: api_types::ObjectMeta,
            spec: Spec,
            status: Status,
        }
        api_types::impl_object!(WithObjectMeta<PodSpec, PodStatus>, resource::PODS);
        api_types::impl_object!(WithObjectMeta<VolumeAttachmentSpec, IgnoredAny>, VOLUME_ATTACHMENTS);
        controller_testing::schemas::assert_fields_exist::<WithObjectMeta<PodSpec, PodStatus>>();
        controller_testing::schemas::assert_fields_exist::<WithObjectMeta<VolumeAttachmentSpec, IgnoredAny>>();
    }

    #[test]
    fn a_drain_leaves_finished_daemon_and_mirror_pods() {
        // The columns are the kind of the pod's owner, the pod's phase, and whether a drain must remove the pod.
        for (owner, phase, expected) in
            [("StatefulSet", "Pending", true), ("Job", "Failed", false), ("DaemonSet", "", false), ("Node", "", false)]
        {
            let pod = json!({"metadata": {"ownerReferences": [{"kind": owner}]}, "status": {"phase": phase}});
            assert_eq!(parse::<Pod>(&pod).is_workload(), expected, "{pod}");
        }
    }

    #[test]
    fn only_pods_and_attachments_that_will_be_removed_are_awaited() {
        let tolerant = json!({"tolerations": [{"operator": "Exists"}]});
        // `expected` is true if the pod must leave before the fenced server is started again.
        for (pod, expected) in [
            (json!({}), true),
            (json!({"spec": {"tolerations": [{"key": "node.kubernetes.io/unreachable", "operator": "Exists"}]}}), true),
            // A pod that tolerates the out-of-service taint stays, unless it is terminating anyway.
            (json!({"spec": tolerant}), false),
            (json!({"spec": tolerant, "metadata": {"deletionGracePeriodSeconds": 30}}), true),
            // This pod has been force-deleted already.
            (json!({"metadata": {"deletionGracePeriodSeconds": 0}}), false),
            // This pod was created one second after the server was fenced.
            (json!({"metadata": {"creationTimestamp": "2026-01-01T00:00:01Z"}}), false),
            (json!({"status": {"phase": "Succeeded"}}), false),
        ] {
            assert_eq!(parse::<Pod>(&pod).must_leave("2026-01-01T00:00:00Z"), expected, "{pod}");
        }
        assert!(
            parse::<Pod>(&json!({"spec": {"volumes": [{"persistentVolumeClaim": {"claimName": "a"}}]}})).uses_claims()
        );
        // An attachment is awaited only on its own node, "a". If a pod that stays on the Node uses a claim, the
        // attachment is awaited only once it is being deleted.
        let (no_claim_in_use, claim_in_use) = (false, true);
        let mut attachment = json!({"spec": {"nodeName": "a"}});
        assert!(parse::<VolumeAttachment>(&attachment).must_detach("a", no_claim_in_use));
        assert!(
            !parse::<VolumeAttachment>(&attachment).must_detach("b", no_claim_in_use)
                && !parse::<VolumeAttachment>(&attachment).must_detach("a", claim_in_use)
        );
        attachment["metadata"] = json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert!(parse::<VolumeAttachment>(&attachment).must_detach("a", claim_in_use));
    }
}
