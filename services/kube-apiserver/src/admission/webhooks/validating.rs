//! ValidatingAdmissionWebhook calls all webhooks that match at once, and waits for every answer.

use super::{GROUP, Webhook};
use crate::admission::matching::is_exempt_from_webhooks;
use crate::admission::{AdmissionFuture, AdmissionRequest, Plugin};
use crate::context::Context;
use crate::metrics::Phase;
use crate::storage::configurations::Configuration;
use api_resources::errors::ApiError;
use futures_util::future::join_all;
use serde_json::Value;
use std::sync::Arc;
use std::time::Instant;

pub struct ValidatingAdmissionWebhook;

struct Webhooks(Vec<Webhook>);

impl Configuration for Webhooks {
    const RESOURCE: (&str, &str, &str) = (GROUP, "v1", "validatingwebhookconfigurations");

    fn compile(object: &Value) -> Self {
        Self(Webhook::compile_all(object, Phase::Validate))
    }
}

impl Plugin for ValidatingAdmissionWebhook {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionWebhook"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if is_exempt_from_webhooks(request.resource) {
                return Ok(());
            }
            let configurations = cx.state.storage.configurations::<Webhooks>().await?;
            if configurations.is_empty() { Ok(()) } else { Box::pin(dispatch(cx, request, &configurations)).await }
        })
    }
}

async fn dispatch(cx: &Context<'_>, request: &AdmissionRequest<'_>, all: &[Arc<Webhooks>]) -> Result<(), ApiError> {
    let mut selected = Vec::new();
    for configuration in all {
        for webhook in &configuration.0 {
            selected.extend(webhook.select(cx, request).await?.map(|invocation| (webhook, invocation)));
        }
    }
    let mut calls = Vec::new();
    for (index, (webhook, invocation)) in selected.iter().enumerate() {
        calls.push(async move {
            let begun = Instant::now();
            let result = webhook.call(cx, request, invocation).await;
            if webhook.conclude(cx, request, begun, result)?.is_none() {
                let key = format!("failed-open.validating.webhook.admission.k8s.io/round_0_index_{index}");
                cx.annotate(&key, &webhook.name);
            }
            Ok(())
        });
    }
    join_all(calls).await.into_iter().collect()
}
