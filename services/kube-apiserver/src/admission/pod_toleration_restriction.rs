//! Adds the default tolerations of a namespace to its pods, and limits the taints that they may tolerate. Upstream:
//! `plugin/pkg/admission/podtolerationrestriction`.

use component_helpers::qos::QosClass;
use serde_json::{Value, json};

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, namespace_annotation};
use crate::context::Context;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{int_at, items, object, set, str_at};

const DEFAULTS: &str = "scheduler.alpha.kubernetes.io/defaultTolerations";
const WHITELIST: &str = "scheduler.alpha.kubernetes.io/tolerationsWhitelist";

pub struct PodTolerationRestriction;

impl Plugin for PodTolerationRestriction {
    fn name(&self) -> &'static str {
        "PodTolerationRestriction"
    }

    fn is_enabled_by_default(&self) -> bool {
        false
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.is("", "pods") || request.operation != Operation::Create {
                return Ok(());
            }
            let of_cluster = || cx.state.admission.tolerations.default.clone();
            let mut defaults = of_namespace(cx, request, DEFAULTS).await?.unwrap_or_else(of_cluster);
            if QosClass::of(request.object) != QosClass::BestEffort {
                defaults.push(
                    json!({"key": "node.kubernetes.io/memory-pressure", "operator": "Exists", "effect": "NoSchedule"}),
                );
            }
            let mut merged = items(request.object, &["spec", "tolerations"]).to_vec();
            for default in defaults {
                if !merged.iter().any(|own| covers(own, &default)) {
                    merged.retain(|own| !covers(&default, own));
                    merged.push(default);
                }
            }
            if !merged.is_empty() {
                set(object(request.object, "spec"), "tolerations", merged);
            }
            Ok(())
        })
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.writes("", "pods") {
                return Ok(());
            }
            let (scope, allowed) = match of_namespace(cx, request, WHITELIST).await? {
                Some(allowed) => ("namespace", allowed),
                None => ("cluster", cx.state.admission.tolerations.whitelist.clone()),
            };
            let is_allowed = |own| allowed.iter().any(|allowed| covers(allowed, own));
            if allowed.is_empty() || items(request.object, &["spec", "tolerations"]).iter().all(is_allowed) {
                return Ok(());
            }
            let message = format!(
                "pod tolerations (possibly merged with namespace default tolerations) conflict with its {scope} whitelist"
            );
            Err(ApiError::new(500, "", message))
        })
    }
}

/// Reads an annotation with tolerations in JSON. An empty one overrides the cluster's list too.
async fn of_namespace(
    cx: &Context<'_>,
    request: &AdmissionRequest<'_>,
    key: &str,
) -> Result<Option<Vec<Value>>, ApiError> {
    let parse = |text: String| {
        if text.is_empty() {
            Ok(Vec::new())
        } else {
            crate::admission_config::tolerations(&mut serde_json::Deserializer::from_str(&text))
        }
    };
    let parsed = namespace_annotation(cx, request, key).await?.map(parse).transpose();
    parsed.map_err(|error| ApiError::internal(format!("{key}: {error}")))
}

/// Returns true if `wide` tolerates every taint that `narrow` does, and for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let is_same = |field| str_at(wide, &[field]) == str_at(narrow, &[field]);
    let is_unset = |field| str_at(wide, &[field]).is_empty();
    let exists = |toleration: &Value| toleration["operator"] == "Exists";
    let seconds = |toleration| int_at(toleration, &["tolerationSeconds"]).unwrap_or(i64::MAX);
    (is_same("key") || is_unset("key") && exists(wide))
        && (is_same("effect") || is_unset("effect"))
        && (exists(wide) || !exists(narrow) && is_same("value"))
        && seconds(wide) >= seconds(narrow)
}
