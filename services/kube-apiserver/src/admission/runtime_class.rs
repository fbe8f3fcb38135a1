//! Requires a pod's RuntimeClass to exist, and applies its overhead and scheduling constraints.

use serde_json::{Value, json};

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin, get_object};
use crate::context::Context;
use api_resources::errors::ApiError;
use api_resources::strategy::tree::{at, has, items, map_at, object, same, set, str_at};

pub struct RuntimeClass;

impl Plugin for RuntimeClass {
    fn name(&self) -> &'static str {
        "RuntimeClass"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.is("", "pods") || request.operation != Operation::Create {
                return Ok(());
            }
            let class = class(cx, request).await?;
            apply(request.object, &class).map_err(|reason| request.forbidden(&reason))
        })
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if !request.is("", "pods") || request.operation != Operation::Create {
                return Ok(());
            }
            let class = class(cx, request).await?;
            let expected = at(&class, &["overhead", "podFixed"]);
            let given = at(request.object, &["spec", "overhead"]);
            if expected.is_none() && given.is_some() {
                return Err(request
                    .forbidden("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"));
            }
            if expected.is_some() && !same(expected, given) {
                return Err(
                    request.forbidden("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead")
                );
            }
            Ok(())
        })
    }
}

/// Returns the pod's RuntimeClass, or null if it has none.
async fn class(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Value, ApiError> {
    let name = str_at(request.object, &["spec", "runtimeClassName"]);
    if name.is_empty() {
        return Ok(Value::Null);
    }
    match get_object(cx, "node.k8s.io", "runtimeclasses", "", name).await? {
        Some(class) => Ok(class.object()),
        None => Err(request.forbidden(&format!("pod rejected: RuntimeClass {name:?} not found"))),
    }
}

/// Merges the class's overhead, node selector and tolerations into the pod. Fails if they conflict with the pod's.
pub fn apply(pod: &mut Value, class: &Value) -> Result<(), String> {
    if let Some(overhead) = at(class, &["overhead", "podFixed"]) {
        let given = at(pod, &["spec", "overhead"]);
        if given.is_some_and(|g| !same(Some(g), Some(overhead))) {
            return Err("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead".into());
        }
        set(object(pod, "spec"), "overhead", overhead.clone());
    }
    for (key, value) in map_at(class, &["scheduling", "nodeSelector"]).into_iter().flatten() {
        let selector = object(object(pod, "spec"), "nodeSelector");
        if has(selector, key) && selector[key.as_str()] != *value {
            let theirs = str_at(class, &["scheduling", "nodeSelector", key]);
            let own = str_at(selector, &[key]);
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {theirs}; pod.spec.nodeSelector[{key}] = {own}"
            ));
        }
        set(selector, key, value.clone());
    }
    let mut tolerations = items(pod, &["spec", "tolerations"]).to_vec();
    for t in items(class, &["scheduling", "tolerations"]) {
        if !tolerations.contains(t) {
            tolerations.push(t.clone());
        }
    }
    if !tolerations.is_empty() {
        set(object(pod, "spec"), "tolerations", json!(tolerations));
    }
    Ok(())
}
