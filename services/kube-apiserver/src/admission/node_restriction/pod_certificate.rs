//! NodeRestriction for PodCertificateRequests. Signers believe what a request says about its pod, because of this.

use serde_json::Value;

use super::super::{AdmissionRequest, Operation, get_object};
use crate::context::Context;
use crate::request_info::Attributes;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{items, str_at};
use apimachinery::meta;

/// Returns the reason for rejection, if any.
pub async fn check_request(
    cx: &Context<'_>,
    node: &str,
    request: &AdmissionRequest<'_>,
) -> Result<Option<String>, ApiError> {
    if request.operation != Operation::Create {
        return Ok(Some(format!("unexpected operation {}", request.operation.name())));
    }
    // With these, a node could keep its requests from the cleaner, and fill the budget of a namespace.
    let metadata = &request.object["metadata"];
    if ["annotations", "finalizers", "labels"].iter().any(|field| !metadata[field].is_null()) {
        return Ok(Some("a node's request may have no annotations, finalizers or labels".to_owned()));
    }
    let spec = &request.object["spec"];
    let is_its_pod = |owner: &Value| {
        matches!(str_at(owner, &["apiVersion"]), "v1" | "core/v1")
            && (owner["kind"] == "Pod" && owner["name"] == spec["podName"] && owner["uid"] == spec["podUID"])
            && owner["blockOwnerDeletion"] != true
    };
    let owners = items(metadata, &["ownerReferences"]);
    if owners.len() > 1 || !owners.iter().all(is_its_pod) {
        return Ok(Some("a node's request may be owned only by its pod, without blockOwnerDeletion".to_owned()));
    }
    let named = str_at(spec, &["nodeName"]);
    if named != node {
        let reason =
            format!("PodCertificateRequest.Spec.NodeName={named:?}, which is not the requesting node {node:?}");
        return Ok(Some(reason));
    }
    let get = async |plural: &str, namespace: &str, field: &str| {
        let name = str_at(spec, &[field]);
        let found = get_object(cx, "", plural, namespace, name).await?;
        found.map(|stored| stored.object()).ok_or_else(|| ApiError::not_found("", plural, name))
    };
    let pod = get("pods", request.namespace, "podName").await?;
    if let Some(reason) = check_pod(spec, &pod) {
        return Ok(Some(reason));
    }
    let key = meta::key(&pod);
    for (noun, field, party) in [
        ("node", "nodeUID", get("nodes", "", "nodeName").await?),
        (
            "service account",
            "serviceAccountUID",
            get("serviceaccounts", request.namespace, "serviceAccountName").await?,
        ),
    ] {
        let [named, actual] = [str_at(spec, &[field]), meta::uid(&party)];
        if named != actual {
            return Ok(Some(format!(
                "PodCertificateRequest for pod {key:?} names {noun} UID {named:?}, which differs from the running \
                 {noun} ({actual:?})"
            )));
        }
    }
    let signer = str_at(spec, &["signerName"]);
    let may = Attributes {
        verb: "request-serviceaccounts-podcertificate-signer".into(),
        group: request.resource.group().into(),
        version: request.resource.version().into(),
        // A slash would begin a subresource.
        resource: signer.replace('/', ":"),
        namespace: request.namespace.into(),
        name: str_at(spec, &["serviceAccountName"]).into(),
        ..Attributes::default()
    };
    let is_allowed = mounts(&pod, signer) || cx.state.authorizer.authorize(cx.user, &may).is_allowed();
    Ok((!is_allowed)
        .then(|| format!("pod {key:?} does not mount a podCertificate projected volume for signer {signer:?}")))
}

fn check_pod(spec: &Value, pod: &Value) -> Option<String> {
    let key = meta::key(pod);
    let [uid, node, account] = ["podUID", "nodeName", "serviceAccountName"].map(|field| str_at(spec, &[field]));
    let [own_uid, own_account] = [meta::uid(pod), str_at(pod, &["spec", "serviceAccountName"])];
    Some(if uid != own_uid {
        format!(
            "PodCertificateRequest for pod {key:?} contains pod UID ({uid:?}) which differs from running pod {own_uid:?}"
        )
    } else if str_at(pod, &["spec", "nodeName"]) != node {
        format!("pod {key:?} is not running on node {node:?} named in the PodCertificateRequest")
    } else if meta::annotation(pod, super::pods::MIRROR).is_some() {
        format!("pod {key:?} is a mirror pod")
    } else if account != own_account {
        format!(
            "PodCertificateRequest for pod {key:?} contains serviceAccountName ({account:?}) that differs from running \
             pod ({own_account:?})"
        )
    } else {
        return None;
    })
}

fn mounts(pod: &Value, signer: &str) -> bool {
    let mut sources =
        items(pod, &["spec", "volumes"]).iter().flat_map(|volume| items(volume, &["projected", "sources"]));
    sources.any(|source| source["podCertificate"]["signerName"] == signer)
}
