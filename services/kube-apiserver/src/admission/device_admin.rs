//! Allows claims with `adminAccess` only in namespaces that carry the admin-access label (KEP-5018).

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use api_resources::errors::{ApiError, FieldError};
use api_resources::strategy::tree::{bool_at, items, str_at};

const LABEL: &str = "resource.kubernetes.io/admin-access";

/// Not a plugin upstream, where the ResourceClaim registry makes this check.
pub struct DeviceAdminAccess;

impl Plugin for DeviceAdminAccess {
    fn name(&self) -> &'static str {
        "DeviceAdminAccess"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let (kind, spec) = match () {
                () if request.is("resource.k8s.io", "resourceclaims") => ("ResourceClaim", "/spec"),
                () if request.is("resource.k8s.io", "resourceclaimtemplates") => {
                    ("ResourceClaimTemplate", "/spec/spec")
                }
                () => return Ok(()),
            };
            // The spec is immutable, so only creates need the check.
            let asking = first_admin_request(request.object.pointer(spec).unwrap_or(&Value::Null));
            let Some(asking) = asking.filter(|_| request.operation == Operation::Create) else { return Ok(()) };
            let found = super::get_object(cx, "", "namespaces", "", request.namespace).await?;
            let allowed = found.is_some_and(|ns| str_at(&ns.object(), &["metadata", "labels", LABEL]) == "true");
            if allowed {
                return Ok(());
            }
            let reason =
                format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
            let error = FieldError::forbidden(format!("spec.devices.requests[{asking}].adminAccess"), reason);
            Err(ApiError::invalid("resource.k8s.io", kind, apimachinery::meta::name(request.object), &[error]))
        })
    }
}

/// Returns the index of the first request with `adminAccess`. Subrequests do not have that field.
fn first_admin_request(spec: &Value) -> Option<usize> {
    items(spec, &["devices", "requests"]).iter().position(|request| bool_at(request, &["exactly", "adminAccess"]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn detects_admin_access_in_any_request() {
        for (requests, expected) in [
            (json!([]), None),
            (json!([{"name": "a", "exactly": {"adminAccess": false}}]), None),
            (json!([{"name": "a", "exactly": {}}, {"name": "b", "exactly": {"adminAccess": true}}]), Some(1)),
        ] {
            assert_eq!(first_admin_request(&json!({"devices": {"requests": requests}})), expected, "{requests}");
        }
    }
}
