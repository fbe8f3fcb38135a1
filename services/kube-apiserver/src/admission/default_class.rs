//! Assigns the default StorageClass to claims, and the default IngressClass to Ingresses, that specify no class.

use apimachinery::meta;
use component_helpers::storage::{has_class, is_default_class, newest_class};
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, list_objects};
use crate::context::Context;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{has, object, set};

pub struct DefaultStorageClass;

impl Plugin for DefaultStorageClass {
    fn name(&self) -> &'static str {
        "DefaultStorageClass"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let new = request.is("", "persistentvolumeclaims") && request.operation == Operation::Create;
            if !new || has_class(request.object) {
                return Ok(());
            }
            set_default_class(cx, request, ("storage.k8s.io", "storageclasses"), is_default_class, "storageClassName")
                .await
        })
    }
}

pub struct DefaultIngressClass;

impl Plugin for DefaultIngressClass {
    fn name(&self) -> &'static str {
        "DefaultIngressClass"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let named = |o: &Value| {
                has(&o["spec"], "ingressClassName") || meta::annotation(o, "kubernetes.io/ingress.class").is_some()
            };
            let new = request.is("networking.k8s.io", "ingresses") && request.operation == Operation::Create;
            if !new || named(request.object) {
                return Ok(());
            }
            let is_default =
                |class: &Value| meta::annotation(class, "ingressclass.kubernetes.io/is-default-class") == Some("true");
            set_default_class(cx, request, ("networking.k8s.io", "ingressclasses"), is_default, "ingressClassName")
                .await
        })
    }
}

async fn set_default_class(
    cx: &Context<'_>,
    request: &mut AdmissionRequest<'_>,
    (group, plural): (&str, &str),
    is_default: fn(&Value) -> bool,
    field: &str,
) -> Result<(), ApiError> {
    let classes = list_objects(cx, group, plural, "").await?;
    if let Some(class) = newest_class(classes.iter().filter(|class| is_default(class))) {
        set(object(request.object, "spec"), field, class);
    }
    Ok(())
}
