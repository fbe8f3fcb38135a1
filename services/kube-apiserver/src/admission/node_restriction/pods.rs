//! NodeRestriction for pods: a node creates mirror pods, and updates the status of, deletes or evicts its own pods.
//! Each check returns the reason for rejection, if any.

use serde_json::Value;

use super::super::{AdmissionRequest, Operation, get_object};
use crate::authz::node::references;
use crate::context::Context;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{at, bool_at, items, same, str_at};

pub const MIRROR: &str = "kubernetes.io/config.mirror";

/// Checks every operation except create and eviction, which need cluster state.
pub fn check_pod(node: &str, request: &AdmissionRequest<'_>) -> Option<String> {
    let foreign = |v: &Value| str_at(v, &["spec", "nodeName"]) != node;
    match (request.operation, request.subresource) {
        (Operation::Delete, None) => foreign(request.old?)
            .then(|| format!("node {node:?} can only delete pods with spec.nodeName set to itself")),
        (_, None) => {
            Some(format!("unexpected operation \"UPDATE\", node {node:?} can only create and delete mirror pods"))
        }
        (Operation::Update, Some("status")) => check_status(node, request.object, request.old?),
        (_, Some(other)) => {
            Some(format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"))
        }
    }
}

fn check_status(node: &str, new: &Value, old: &Value) -> Option<String> {
    if str_at(old, &["spec", "nodeName"]) != node {
        return Some(format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself"));
    }
    let unchanged = |path: &[&str]| same(at(new, path), at(old, path));
    if !unchanged(&["metadata", "labels"]) {
        return Some(format!("node {node:?} cannot update labels through pod status"));
    }
    if !unchanged(&["status", "resourceClaimStatuses"]) {
        return Some(format!("node {node:?} cannot update resource claim statues"));
    }
    (!unchanged(&["status", "extendedResourceClaimStatus"]))
        .then(|| format!("node {node:?} cannot update extended resource claim status"))
}

/// Allows only mirror pods that this Node owns and that reference no API objects.
pub async fn check_create(cx: &Context<'_>, node: &str, pod: &Value) -> Result<Option<String>, ApiError> {
    if let Some(reason) = check_mirror(node, pod) {
        return Ok(Some(reason));
    }
    let own = get_object(cx, "", "nodes", "", node).await?.ok_or_else(|| ApiError::not_found("", "nodes", node))?.uid();
    let owner = items(pod, &["metadata", "ownerReferences"]).first().map_or("", |owner| str_at(owner, &["uid"]));
    if owner != own {
        return Ok(Some(format!("node {node} UID mismatch: expected {owner} got {own}")));
    }
    Ok(check_references(node, pod))
}

/// Requires a mirror pod that is bound to and owned by the node.
pub fn check_mirror(node: &str, pod: &Value) -> Option<String> {
    if at(pod, &["metadata", "annotations", MIRROR]).is_none() {
        return Some(format!("pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods"));
    }
    let only = |subject: &str| Some(format!("node {node:?} can only create pods with {subject} set to itself"));
    if str_at(pod, &["spec", "nodeName"]) != node {
        return only("spec.nodeName");
    }
    let owner = match items(pod, &["metadata", "ownerReferences"]) {
        [] => return only("an owner reference"),
        [owner] => owner,
        _ => return only("a single owner reference"),
    };
    let field_of = |field: &str| str_at(owner, &[field]);
    if (field_of("apiVersion"), field_of("kind"), field_of("name")) != ("v1", "Node", node) {
        return only("an owner reference");
    }
    if !bool_at(owner, &["controller"]) {
        return only("a controller owner reference");
    }
    bool_at(owner, &["blockOwnerDeletion"])
        .then(|| format!("node {node:?} must not set blockOwnerDeletion on an owner reference"))
}

/// Rejects references to API objects, which would give the node read access to them.
pub fn check_references(node: &str, pod: &Value) -> Option<String> {
    let names = |kind: &str| !references(&pod["spec"], kind).is_empty();
    let sources = items(pod, &["spec", "volumes"]).iter().flat_map(|v| items(v, &["projected", "sources"]));
    let table = [
        ("a service account", names("serviceaccounts")),
        ("secrets", names("secrets")),
        ("configmaps", names("configmaps")),
        ("clustertrustbundles", sources.clone().any(|s| at(s, &["clusterTrustBundle"]).is_some())),
        ("podcertificates", sources.clone().any(|s| at(s, &["podCertificate"]).is_some())),
        ("persistentvolumeclaims", names("persistentvolumeclaims")),
        ("resourceclaims", !items(pod, &["spec", "resourceClaims"]).is_empty()),
    ];
    let (subject, _) = table.into_iter().find(|(_, named)| *named)?;
    Some(format!("node {node:?} can not create pods that reference {subject}"))
}

/// Looks the pod up, since an Eviction does not name the node.
pub async fn check_eviction(
    cx: &Context<'_>,
    node: &str,
    request: &AdmissionRequest<'_>,
) -> Result<Option<String>, ApiError> {
    let pod = get_object(cx, "", "pods", request.namespace, request.name).await?;
    let pod = pod.ok_or_else(|| ApiError::not_found("", "pods", request.name))?.object();
    Ok((str_at(&pod, &["spec", "nodeName"]) != node)
        .then(|| format!("node {node} can only evict pods with spec.nodeName set to itself")))
}
