//! Assigns the default StorageClass to claims, and the default IngressClass to Ingresses, that specify no class.

use apimachinery::meta;
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, list_objects};
use crate::context::Context;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{at, has, object, set, str_at};

pub struct DefaultStorageClass;

impl Plugin for DefaultStorageClass {
    fn name(&self) -> &'static str {
        "DefaultStorageClass"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let named = |o: &Value| {
                has(&o["spec"], "storageClassName")
                    || meta::annotation(o, "volume.beta.kubernetes.io/storage-class").is_some()
            };
            let new = request.is("", "persistentvolumeclaims") && request.operation == Operation::Create;
            if !new || named(request.object) {
                return Ok(());
            }
            let mark = "storageclass.kubernetes.io/is-default-class";
            set_default_class(cx, request, ("storage.k8s.io", "storageclasses"), mark, "storageClassName").await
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
            let mark = "ingressclass.kubernetes.io/is-default-class";
            set_default_class(cx, request, ("networking.k8s.io", "ingressclasses"), mark, "ingressClassName").await
        })
    }
}

async fn set_default_class(
    cx: &Context<'_>,
    request: &mut AdmissionRequest<'_>,
    (group, plural): (&str, &str),
    mark: &str,
    field: &str,
) -> Result<(), ApiError> {
    if let Some(class) = newest_default(&list_objects(cx, group, plural, "").await?, mark) {
        set(object(request.object, "spec"), field, class);
    }
    Ok(())
}

/// Returns the newest class whose annotation `mark` is "true". Ties are broken by name.
pub fn newest_default(classes: &[Value], mark: &str) -> Option<String> {
    let marked = classes.iter().filter(|c| at(c, &["metadata", "annotations", mark]).is_some_and(|v| v == "true"));
    let order = |c: &&Value| {
        (std::cmp::Reverse(meta::creation_timestamp(c).to_owned()), str_at(c, &["metadata", "name"]).to_owned())
    };
    marked.min_by_key(order).map(|c| meta::name(c).to_owned())
}
