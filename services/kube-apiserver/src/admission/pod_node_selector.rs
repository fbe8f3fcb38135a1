//! Adds the node selector of a namespace to its pods, and limits the labels that they may select. Upstream:
//! `plugin/pkg/admission/podnodeselector`.

use apimachinery::Map;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, namespace_annotation};
use crate::admission_config::Labels;
use crate::context::Context;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{map_at, object, set};

const ANNOTATION: &str = "scheduler.alpha.kubernetes.io/node-selector";
/// The one key of the configuration that is not the name of a namespace.
const CLUSTER_DEFAULT: &str = "clusterDefaultNodeSelector";

pub struct PodNodeSelector;

impl Plugin for PodNodeSelector {
    fn name(&self) -> &'static str {
        "PodNodeSelector"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let selector = merged_selector(cx, request).await?;
            if !selector.is_empty() {
                set(object(request.object, "spec"), "nodeSelector", selector);
            }
            Ok(())
        })
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move { merged_selector(cx, request).await.map(drop) })
    }
}

/// Joins and checks the selectors of a new pod and its namespace. The result is empty for other requests.
async fn merged_selector(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Map, ApiError> {
    if !request.is("", "pods") || request.operation != Operation::Create {
        return Ok(Map::new());
    }
    let configured = |key: &str| cx.state.admission.node_selectors.get(key).cloned().unwrap_or_default();
    let Labels(mut merged) = match namespace_annotation(cx, request, ANNOTATION).await? {
        Some(text) => Labels::try_from(text).map_err(|error| ApiError::internal(format!("{ANNOTATION}: {error}")))?,
        None => configured(CLUSTER_DEFAULT),
    };
    for (key, value) in map_at(request.object, &["spec", "nodeSelector"]).into_iter().flatten() {
        if merged.insert(key.clone(), value.clone()).is_some_and(|required| required != *value) {
            return Err(request.forbidden("pod node label selector conflicts with its namespace node label selector"));
        }
    }
    let Labels(allowed) = configured(request.namespace);
    if !allowed.is_empty() && merged.iter().any(|(key, value)| allowed.get(key) != Some(value)) {
        return Err(request.forbidden("pod node label selector labels conflict with its namespace whitelist"));
    }
    Ok(merged)
}
