//! NodeRestriction for TokenRequests: a node gets tokens only for its own pods and for the audiences that they use.

use apimachinery::field_mask::FieldMask::{self, Keep, Only};
use apimachinery::field_mask::METADATA;
use serde_json::Value;

use super::super::{AdmissionRequest, get_object};
use crate::context::Context;
use crate::request_info::Attributes;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{at, items, str_at};

const VOLUMES: FieldMask = Only(&[METADATA, ("spec", Only(&[("nodeName", Keep), ("volumes", Keep)]))]);

/// Returns the reason for rejection, if any.
pub async fn check_token_request(
    cx: &Context<'_>,
    node: &str,
    request: &AdmissionRequest<'_>,
) -> Result<Option<String>, ApiError> {
    let reference = at(request.object, &["spec", "boundObjectRef"]).unwrap_or(&Value::Null);
    let field_of = |field: &str| str_at(reference, &[field]);
    if (field_of("apiVersion"), field_of("kind")) != ("v1", "Pod") || field_of("name").is_empty() {
        return Ok(Some("node requested token not bound to a pod".into()));
    }
    let name = field_of("name");
    let uid = field_of("uid");
    if uid.is_empty() {
        return Ok(Some("node requested token with a pod binding without a uid".into()));
    }
    let row = cx.state.resource("", "v1", "pods").ok_or_else(ApiError::no_such_path)?;
    // What is checked cannot change once a pod is bound.
    let cached = cx.state.storage.peek(row, request.namespace, name);
    let found = match cached.filter(|pod| pod.uid() == uid && pod.field("spec.nodeName") == node) {
        None => cx.state.storage.get(row, request.namespace, name).await?,
        cached => cached,
    };
    let pod = found.ok_or_else(|| ApiError::not_found("", "pods", name))?.masked(&VOLUMES);
    if str_at(&pod, &["metadata", "uid"]) != uid {
        return Ok(Some(format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        )));
    }
    if str_at(&pod, &["spec", "nodeName"]) != node {
        return Ok(Some("node requested token bound to a pod scheduled on a different node".into()));
    }
    check_audience(cx, request, &pod).await
}

async fn check_audience(
    cx: &Context<'_>,
    request: &AdmissionRequest<'_>,
    pod: &Value,
) -> Result<Option<String>, ApiError> {
    let audience = match items(request.object, &["spec", "audiences"]) {
        [] => "",
        [one] => one.as_str().unwrap_or_default(),
        _ => return Ok(Some("node may only request 0 or 1 audiences".into())),
    };
    if projects_audience(pod, audience) || driver_requests_audience(cx, pod, audience).await? {
        return Ok(None);
    }
    let may = Attributes {
        verb: "request-serviceaccounts-token-audience".into(),
        version: "v1".into(),
        resource: audience.into(),
        namespace: request.namespace.into(),
        name: request.name.into(),
        ..Attributes::default()
    };
    Ok((!cx.state.authorizer.authorize(cx.user, &may).is_allowed()).then(|| {
        format!(
            "audience {audience:?} not found in pod spec volume, {} is not authorized to request tokens for this audience",
            cx.user.name
        )
    }))
}

/// Returns true if a projected volume of the pod requests a token for the audience.
pub fn projects_audience(pod: &Value, audience: &str) -> bool {
    let mut sources = items(pod, &["spec", "volumes"]).iter().flat_map(|v| items(v, &["projected", "sources"]));
    sources.any(|s| {
        at(s, &["serviceAccountToken"]).is_some() && str_at(s, &["serviceAccountToken", "audience"]) == audience
    })
}

/// Returns true if the CSI driver of one of the pod's volumes requests a token for the audience.
async fn driver_requests_audience(cx: &Context<'_>, pod: &Value, audience: &str) -> Result<bool, ApiError> {
    let namespace = str_at(pod, &["metadata", "namespace"]);
    for volume in items(pod, &["spec", "volumes"]) {
        let driver = match str_at(volume, &["csi", "driver"]) {
            "" => driver_of_claim(cx, namespace, &claim_name(pod, volume)).await?,
            driver => driver.to_owned(),
        };
        if driver.is_empty() {
            continue;
        }
        let found = get_object(cx, "storage.k8s.io", "csidrivers", "", &driver).await?.map(|d| d.object());
        let requested = found.as_ref().map_or(&[][..], |d| items(d, &["spec", "tokenRequests"]));
        if requested.iter().any(|t| str_at(t, &["audience"]) == audience) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the name of the volume's claim, including that of an ephemeral volume, or an empty string.
fn claim_name(pod: &Value, volume: &Value) -> String {
    if at(volume, &["ephemeral"]).is_some() {
        return format!("{}-{}", str_at(pod, &["metadata", "name"]), str_at(volume, &["name"]));
    }
    str_at(volume, &["persistentVolumeClaim", "claimName"]).to_owned()
}

async fn driver_of_claim(cx: &Context<'_>, namespace: &str, claim: &str) -> Result<String, ApiError> {
    if claim.is_empty() {
        return Ok(String::new());
    }
    let Some(claim) = get_object(cx, "", "persistentvolumeclaims", namespace, claim).await? else {
        return Ok(String::new());
    };
    let name = str_at(&claim.object(), &["spec", "volumeName"]).to_owned();
    if name.is_empty() {
        return Ok(String::new());
    }
    let volume = get_object(cx, "", "persistentvolumes", "", &name).await?;
    Ok(volume.map(|v| str_at(&v.object(), &["spec", "csi", "driver"]).to_owned()).unwrap_or_default())
}
