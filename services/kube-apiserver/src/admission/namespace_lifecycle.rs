//! NamespaceLifecycle rejects creates in missing or terminating namespaces, and deletion of the system namespaces.

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use api_resources::errors::ApiError;

const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

pub struct NamespaceLifecycle;

impl Plugin for NamespaceLifecycle {
    fn name(&self) -> &'static str {
        "NamespaceLifecycle"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if request.is("", "namespaces") {
                if request.operation == Operation::Delete && IMMORTAL.contains(&request.name) {
                    return Err(request.forbidden("this namespace may not be deleted"));
                }
                return Ok(());
            }
            let plain_create = request.operation == Operation::Create && request.subresource.is_none();
            if !request.resource.namespaced || !plain_create || request.resource.is_virtual() {
                return Ok(());
            }
            require_active(cx, request).await
        })
    }
}

async fn require_active(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let found = super::get_object(cx, "", "namespaces", "", request.namespace).await?;
    let Some(found) = found else {
        return Err(ApiError::not_found("", "namespaces", request.namespace));
    };
    if found.terminating || found.fields.iter().any(|(field, value)| *field == "status.phase" && value == "Terminating")
    {
        let ns = request.namespace;
        let reason = format!("unable to create new content in namespace {ns} because it is being terminated");
        let cause = format!("namespace {ns} is being terminated");
        return Err(request.forbidden(&reason).with_cause("NamespaceTerminating", cause, "metadata.namespace"));
    }
    Ok(())
}
