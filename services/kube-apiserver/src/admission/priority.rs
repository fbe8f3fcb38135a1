//! Resolves a pod's priority from its PriorityClass, else from the default class, else to zero.

use std::sync::Arc;

use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Operation, Plugin};
use crate::context::Context;
use crate::storage::Stored;
use api_resources::errors::ApiError;
use api_resources::strategy::misc::SYSTEM_PRIORITIES;
use api_resources::strategy::tree::{at, bool_at, has, int_at, object, restore, set, str_at};

const GROUP: &str = "scheduling.k8s.io";

pub struct Priority;

impl Plugin for Priority {
    fn name(&self) -> &'static str {
        "Priority"
    }

    fn admit<'a>(&'a self, cx: &'a Context<'_>, request: &'a mut AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if request.is(GROUP, "priorityclasses") && request.operation == Operation::Delete {
                return protect_system_class(request);
            }
            if !request.is("", "pods") {
                return Ok(());
            }
            match (request.operation, request.old) {
                (Operation::Create, _) => resolve(cx, request).await,
                (Operation::Update, Some(old)) => {
                    for field in ["priority", "preemptionPolicy"] {
                        if !has(&request.object["spec"], field) {
                            restore(object(request.object, "spec"), &old["spec"], field);
                        }
                    }
                    Ok(())
                }
                _ => Ok(()),
            }
        })
    }
}

/// Rejects deletion of a system class. Upstream does this in the PriorityClass registry.
fn protect_system_class(request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let system = SYSTEM_PRIORITIES.iter().any(|(name, _, _)| *name == request.name);
    let reason = "this is a system priority class and cannot be deleted";
    if system { Err(request.forbidden(reason)) } else { Ok(()) }
}

async fn resolve(cx: &Context<'_>, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
    let requested = str_at(request.object, &["spec", "priorityClassName"]).to_owned();
    let class = if requested.is_empty() { default_class(cx) } else { class_by_name(cx, request, &requested).await? };
    let spec = object(request.object, "spec");
    let value = int_at(&class, &["value"]).unwrap_or(0);
    let policy = match str_at(&class, &["preemptionPolicy"]) {
        "" => "PreemptLowerPriority".to_owned(),
        policy => policy.to_owned(),
    };
    if let Some(given) = int_at(spec, &["priority"]).filter(|g| *g != value) {
        return Err(request.forbidden(&format!("the integer value of priority ({given}) must not be provided in pod spec; priority admission controller computed {value} from the given PriorityClass name")));
    }
    let given = at(spec, &["preemptionPolicy"]).and_then(Value::as_str).map(str::to_owned);
    if let Some(given) = given.filter(|given| *given != policy) {
        return Err(request.forbidden(&format!("the string value of PreemptionPolicy ({given}) must not be provided in pod spec; priority admission controller computed {policy} from the given PriorityClass name")));
    }
    let spec = object(request.object, "spec");
    if requested.is_empty()
        && let Some(name) = at(&class, &["metadata", "name"]).cloned()
    {
        set(spec, "priorityClassName", name);
    }
    set(spec, "priority", value);
    set(spec, "preemptionPolicy", policy);
    Ok(())
}

fn classes(cx: &Context<'_>) -> Vec<Arc<Stored>> {
    cx.state.resource(GROUP, "v1", "priorityclasses").map(|r| cx.state.storage.cached(r)).unwrap_or_default()
}

/// Returns the default class, or null. Among several the lowest wins, so that a mistake cannot raise every pod's
/// priority.
fn default_class(cx: &Context<'_>) -> Value {
    let defaults = classes(cx).into_iter().map(|c| c.object()).filter(|c| bool_at(c, &["globalDefault"]));
    defaults.min_by_key(|c| int_at(c, &["value"]).unwrap_or(0)).unwrap_or(Value::Null)
}

async fn class_by_name(cx: &Context<'_>, request: &AdmissionRequest<'_>, name: &str) -> Result<Value, ApiError> {
    // System classes resolve even before their objects exist, because the first pods depend on them.
    if let Some((_, value, _)) = SYSTEM_PRIORITIES.iter().find(|(n, _, _)| *n == name) {
        return Ok(serde_json::json!({"value": value}));
    }
    let found = match cx.state.resource(GROUP, "v1", "priorityclasses") {
        Some(res) => cx.state.storage.get(res, "", name).await?,
        None => None,
    };
    found.map(|c| c.object()).ok_or_else(|| request.forbidden(&format!("no PriorityClass with name {name} was found")))
}
