//! MutatingAdmissionWebhook calls the webhooks one after another, by the name of their configuration and then as listed
//! there. Each sees the patches of those before it.

use super::{Failure, GROUP, Webhook};
use crate::admission::matching::is_exempt_from_webhooks;
use crate::admission::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::context::Context;
use crate::metrics::Phase;
use crate::storage::configurations::Configuration;
use api_resources::errors::ApiError;
use api_resources::resource::Gvk;
use apimachinery::patch::{self, PatchError};
use apimachinery::schema::builtin;
use apimachinery::strict::{self, DecodeError};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Instant;

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

pub struct MutatingAdmissionWebhook;

struct Webhooks(Vec<Webhook>);

impl Configuration for Webhooks {
    const RESOURCE: (&str, &str, &str) = (GROUP, "v1", "mutatingwebhookconfigurations");

    fn compile(object: &Value) -> Self {
        Self(Webhook::compile_all(object, Phase::Admit))
    }
}

impl Plugin for MutatingAdmissionWebhook {
    fn name(&self) -> &'static str {
        "MutatingAdmissionWebhook"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if is_exempt_from_webhooks(request.resource) {
                return Ok(());
            }
            let configurations = cx.state.storage.configurations::<Webhooks>().await?;
            if configurations.is_empty() { Ok(()) } else { Box::pin(dispatch(cx, request, &configurations)).await }
        })
    }
}

async fn dispatch(cx: &Context<'_>, request: &mut AdmissionRequest<'_>, all: &[Arc<Webhooks>]) -> Result<(), ApiError> {
    let webhooks: Vec<&Webhook> = all.iter().flat_map(|configuration| &configuration.0).collect();
    for (index, webhook) in webhooks.into_iter().enumerate() {
        let id = format!("webhook/{}/{}", webhook.configuration, webhook.name);
        if request.reinvocation.should_invoke(&id, request.object)
            && let Some(changed) = invoke(cx, request, webhook, index).await?
        {
            request.reinvocation.record(&id, webhook.if_needed, changed);
        }
    }
    Ok(())
}

/// Returns whether the object has changed, or `None` if the webhook does not match.
async fn invoke(
    cx: &Context<'_>,
    request: &mut AdmissionRequest<'_>,
    webhook: &Webhook,
    index: usize,
) -> Result<Option<bool>, ApiError> {
    let Some(invocation) = webhook.select(cx, request).await? else { return Ok(None) };
    let begun = Instant::now();
    let answer = webhook.call(cx, request, &invocation).await;
    let kind = request.kind(&invocation.resource);
    let object = &*invocation.objects.object;
    let mutation = answer.and_then(|patch| {
        Mutation::new(&webhook.name, &patch, kind, object).map_err(|error| Failure::Internal(ApiError::internal(error)))
    });
    let outcome = webhook.conclude(cx, request, begun, mutation);
    let changed = matches!(&outcome, Ok(Some(Some(mutation))) if mutation.object != *object);
    audit(cx, webhook, (request.reinvocation.is_second_pass(), index), &outcome, changed);
    if let Some(Mutation { object, .. }) = outcome?.flatten().filter(|_| changed) {
        let resource = invocation.resource;
        request.set_versioned(&resource, object).await?;
    }
    Ok(Some(changed))
}

/// Annotates the audit event with what a webhook did.
fn audit(
    cx: &Context<'_>,
    Webhook { name, configuration, .. }: &Webhook,
    (is_second_pass, index): (bool, usize),
    outcome: &Result<Option<Option<Mutation>>, ApiError>,
    changed: bool,
) {
    let Some(record) = cx.call.and_then(|call| call.audit.as_ref()) else { return };
    let key = |prefix| format!("{prefix}.webhook.admission.k8s.io/round_{}_index_{index}", u8::from(is_second_pass));
    let subject = format!(r#""configuration":{},"webhook":{}"#, json!(configuration), json!(name));
    record.annotate(&key("mutation"), &format!(r#"{{{subject},"mutated":{changed}}}"#));
    match outcome {
        Ok(None) => record.annotate(&key("failed-open.mutation"), name),
        Ok(Some(Some(Mutation { patch, .. }))) if record.logs_request_body() => {
            record.annotate(&key("patch"), &format!(r#"{{{subject},"patch":{patch},"patchType":"JSONPatch"}}"#));
        }
        _ => {}
    }
}

/// A JSON patch and its result.
struct Mutation {
    patch: Value,
    object: Value,
}

#[derive(Debug, thiserror::Error)]
enum MutationError {
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
    #[error("admission webhook {0:?} attempted to modify the object, which is not supported for this operation")]
    NoObject(String),
    #[error(transparent)]
    Patch(#[from] PatchError),
    #[error("the patched object is not a JSON object")]
    NotAnObject,
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl Mutation {
    /// Applies a patch, unless it is empty. A built-in kind loses unknown fields at once; a custom one keeps them until
    /// it is stored.
    fn new(webhook: &str, text: &[u8], kind: Gvk<'_>, original: &Value) -> Result<Option<Self>, MutationError> {
        let operations: Option<Vec<Value>> = if text.is_empty() { None } else { serde_json::from_slice(text)? };
        let Some(patch) = operations.filter(|list| !list.is_empty()).map(Value::Array) else { return Ok(None) };
        if original.is_null() {
            return Err(MutationError::NoObject(webhook.to_owned()));
        }
        let mut object = patch::json(original.clone(), &patch)?;
        if !object.is_object() {
            return Err(MutationError::NotAnObject);
        }
        if let Some(ty) = builtin().kind(kind.0, kind.1, kind.2) {
            object = strict::decode_value(object, ty)?.object;
        } else if let (Some(metadata), Some(ty)) = (object.get_mut("metadata"), builtin().named(OBJECT_META)) {
            *metadata = strict::decode_value(metadata.take(), ty)?.object;
        }
        for field in ["apiVersion", "kind"] {
            object[field] = original[field].clone();
        }
        Ok(Some(Self { patch, object }))
    }
}
