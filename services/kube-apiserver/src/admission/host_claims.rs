//! Records since when an Ingress names each host, by which the gateway finds the host's owner. Not in upstream.
//!
//! It follows the webhooks, so that it sees the final hosts. Whatever a client writes in the annotation is dropped,
//! also while nothing is recorded, since that may be switched on later.

use apimachinery::meta;
use gateway_class::claims::{self, ANNOTATION};
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Plugin, current_cache, list_objects};
use crate::context::Context;
use api_resources::errors::ApiError;

const GROUP: &str = "networking.k8s.io";

pub struct IngressHostClaims;

impl Plugin for IngressHostClaims {
    fn name(&self) -> &'static str {
        "IngressHostClaims"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.writes(GROUP, "ingresses") {
                return Ok(());
            }
            if let Some(text) = record(cx, request).await? {
                meta::set_annotation(request.object, ANNOTATION, &text);
            } else if let Some(Value::Object(annotations)) = request.object.pointer_mut("/metadata/annotations") {
                annotations.remove(ANNOTATION);
            }
            Ok(())
        })
    }
}

async fn record(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Option<String>, ApiError> {
    let has_record = request.old.is_some_and(|old| meta::annotation(old, ANNOTATION).is_some());
    if !cx.state.config.record_host_claims && !has_record {
        return Ok(None);
    }
    let classes = list_objects(cx, GROUP, "ingressclasses", "").await?;
    let cache = current_cache(cx, request.resource).await;
    cache.synced().await;
    let is_served = |ingress: &Value| gateway_class::our_class(ingress, &classes).is_some();
    // An Ingress cannot wait in another class for its claims to grow old.
    let old = request.old.filter(|old| is_served(old) || !is_served(request.object));
    let (stored, _) = cache.snapshot(&format!("{}/", request.namespace));
    let others = stored.iter().map(|other| other.object()).filter(is_served);
    Ok(claims::record(request.object, old, others, &format!("{:.3}", jiff::Timestamp::now())))
}
