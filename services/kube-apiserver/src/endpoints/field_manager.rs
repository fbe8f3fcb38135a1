//! Maintains managedFields: determines a request's field manager and reset fields, and reports apply conflicts.

use super::versions::Equivalents;
use crate::context::Call;
use api_resources::errors::group_resource;
use api_resources::errors::{ApiError, FieldError};
use api_resources::resource::Resource;
use api_resources::strategy::tree::restore;
use apimachinery::managed::{self, ApplyError, Conflict, ResetFields, Writer};
use apimachinery::{meta, strict};
use serde_json::Value;
use std::sync::Arc;

/// Maximum length of a field manager name in bytes, as upstream.
const MANAGER_MAX: usize = 128;

/// The field manager that a write is attributed to.
#[derive(Clone, Debug)]
pub enum FieldManager {
    /// This manager takes ownership of the fields that changed.
    Named(String),
    /// The new object is an apply configuration of this manager, yet to be merged.
    Apply(String),
    /// The new object's managedFields are already up to date.
    Skip,
}

impl FieldManager {
    /// Uses the fieldManager parameter, or else the User-Agent. `options` is the kind to name in errors.
    pub fn of(call: &Call, options: &str) -> Result<Self, ApiError> {
        let named = call.query.get("fieldManager");
        check(named, options)?;
        Ok(FieldManager::Named(if named.is_empty() { user_agent_prefix(call) } else { named.to_string() }))
    }

    /// Updates the managedFields of `new`. If a conversion fails they stay as they were, and the write goes on.
    pub async fn update_managed_fields(
        &self,
        call: &Call,
        res: &Resource,
        sub: Option<&str>,
        old: &Value,
        new: &mut Value,
    ) {
        let FieldManager::Named(manager) = self else { return };
        let sent = res.has_conversion_webhook().then(|| new["metadata"].clone());
        let update = |writer: &Writer<'_>| {
            if let Some(sent) = &sent {
                restore(&mut new["metadata"], sent, "managedFields");
            }
            managed::update(writer, old, new);
        };
        if with_writer(call, res, sub, manager, update).await.is_err() {
            restore(&mut new["metadata"], &old["metadata"], "managedFields");
        }
    }
}

/// Returns the fieldManager parameter, which server-side apply requires.
pub fn apply_manager(call: &Call) -> Result<String, ApiError> {
    let named = call.query.get("fieldManager");
    if named.is_empty() {
        let error = FieldError::required("fieldManager", "is required for apply patch");
        return Err(ApiError::invalid("meta.k8s.io", "PatchOptions", "", &[error]));
    }
    check(named, "PatchOptions")?;
    Ok(named.to_string())
}

fn check(manager: &str, options: &str) -> Result<(), ApiError> {
    let error = if manager.len() > MANAGER_MAX {
        FieldError::too_long("fieldManager", MANAGER_MAX)
    } else if manager.chars().any(char::is_control) {
        FieldError::invalid("fieldManager", manager, "should only contain printable characters")
    } else {
        return Ok(());
    };
    Err(ApiError::invalid("meta.k8s.io", options, "", &[error]))
}

/// The first part of the User-Agent.
fn user_agent_prefix(call: &Call) -> String {
    let agent = call.header(http::header::USER_AGENT).unwrap_or_default();
    let mut name: String = agent.split('/').next().unwrap_or_default().chars().filter(|c| !c.is_control()).collect();
    let end = (0..=name.len().min(MANAGER_MAX)).rev().find(|at| name.is_char_boundary(*at)).unwrap_or(0);
    name.truncate(end);
    if name.is_empty() { "unknown".into() } else { name }
}

/// Returns the fields that a write to this subresource can own; the server resets the others.
fn reset_fields(res: &Resource, sub: Option<&str>) -> ResetFields<'static> {
    match sub {
        Some("status") if res.custom.is_some() => ResetFields::AllExcept(&["status"]),
        Some("status") => ResetFields::AllExcept(&["metadata", "status"]),
        None if res.subresource("status").is_some() => ResetFields::Only(&["status"]),
        _ => ResetFields::Only(&[]),
    }
}

/// Runs `act`, repeatedly if it needs answers from a conversion webhook. Returns `None` if the kind has no schema.
async fn with_writer<T>(
    call: &Call,
    res: &Resource,
    sub: Option<&str>,
    manager: &str,
    mut act: impl FnMut(&Writer<'_>) -> T,
) -> Result<Option<T>, ApiError> {
    let Some(ty) = res.schema() else { return Ok(None) };
    let api_version = res.api_version();
    let mut versions = Equivalents::new(res, Arc::clone(&call.state.storage.registry()));
    loop {
        let result = act(&Writer {
            ty,
            versions: &versions,
            manager,
            api_version: &api_version,
            subresource: sub.unwrap_or_default(),
            now: &call.now,
            reset_fields: reset_fields(res, sub),
        });
        if !versions.is_incomplete() {
            return Ok(Some(result));
        }
        Box::pin(versions.complete()).await?;
    }
}

/// Merges an apply configuration into the live object; 409 on ownership conflicts.
pub async fn apply(
    call: &Call,
    res: &Resource,
    sub: Option<&str>,
    manager: &str,
    live: &Value,
    config: &Value,
) -> Result<Value, ApiError> {
    if let Some(reason) = res.custom.as_ref().and_then(|custom| custom.schema().type_error(live)) {
        let object = format!("{}/{}; {}", meta::namespace(live), meta::name(live), type_of(live));
        let step = match live["metadata"].get("managedFields") {
            Some(_) => format!("typed live object ({object})"),
            None => format!("manager for existing fields: failed to convert new object ({object}) to smd typed"),
        };
        return Err(ApiError::new(500, "", format!("failed to create {step}: {reason}")));
    }
    let force = call.query.flag("force");
    match with_writer(call, res, sub, manager, |writer| managed::apply(writer, live, config, force)).await? {
        // Decoding drops the nulls again, now that they have their owner.
        Some(Ok(new)) => match res.schema().filter(|_| has_null(config)) {
            Some(ty) => {
                Ok(strict::decode_value(new, ty).map_err(|error| schema_error(config, &error.to_string()))?.object)
            }
            None => Ok(new),
        },
        Some(Err(ApplyError::Conflicts(conflicts))) => Err(conflict(conflicts, sub)),
        Some(Err(ApplyError::List(error))) => Err(schema_error(config, &error.to_string())),
        None => Err(ApiError::not_implemented(format!(
            "server-side apply of {}: its schema is not known",
            group_resource(res.group(), res.plural())
        ))),
    }
}

fn has_null(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_null),
        Value::Object(fields) => fields.values().any(has_null),
        other => other.is_null(),
    }
}

/// Returns upstream's error for a configuration that violates the schema: a 500 without a reason.
pub fn schema_error(config: &Value, reason: &str) -> ApiError {
    let namespace = meta::namespace(config);
    let name = meta::name(config);
    let ty = type_of(config);
    ApiError::new(500, "", format!("failed to create typed patch object ({namespace}/{name}; {ty}): {reason}"))
}

/// Formats a configuration's type like a Go GroupVersionKind.
pub fn type_of(config: &Value) -> String {
    let version = meta::api_version(config);
    let group = if version.contains('/') { "" } else { "/" };
    format!("{group}{version}, Kind={}", meta::kind(config))
}

fn conflict(mut conflicts: Vec<Conflict>, sub: Option<&str>) -> ApiError {
    // Conflicts on the scale subresource report the other managers with Scale's version.
    for conflict in conflicts.iter_mut().filter(|c| sub == Some("scale") && !c.version.is_empty()) {
        conflict.version = "autoscaling/v1".into();
    }
    let message = ApplyError::Conflicts(conflicts.clone()).to_string();
    conflicts.into_iter().fold(ApiError::new(409, "Conflict", message), |error, conflict| {
        error.with_cause(
            "FieldManagerConflict",
            format!("conflict with {}", conflict.describe_manager()),
            conflict.field,
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::lookup;
    use apimachinery::managed::Versions;
    use serde_json::json;

    fn apply_as(manager: &str, version: &str, live: &Value, spec: Value, force: bool) -> Result<Value, ApplyError> {
        let res = lookup("autoscaling", version, "horizontalpodautoscalers").expect("in the table");
        let versions = Equivalents::new(res, Arc::new(crate::testing::REGISTRY.with_custom(Vec::new())));
        let api_version = res.api_version();
        let writer = Writer {
            ty: versions.ty(&api_version).expect("a type"),
            versions: &versions,
            manager,
            api_version: &api_version,
            subresource: "",
            now: "2026-01-01T00:00:00Z",
            reset_fields: ResetFields::Only(&["status"]),
        };
        let config = json!({"apiVersion": api_version, "kind": "HorizontalPodAutoscaler", "metadata": {"name": "h"}, "spec": spec});
        let live = versions.convert(live, "autoscaling/v2", &api_version).expect("served");
        let live = if live["metadata"].get("uid").is_some() { live } else { json!({}) };
        let mut new = managed::apply(&writer, &live, &config, force)?;
        new["metadata"]["uid"] = json!("u");
        Ok(versions.convert(&new, &api_version, "autoscaling/v2").expect("stored"))
    }

    fn cpu(percent: i64) -> Value {
        json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": percent}}})
    }

    #[test]
    fn managers_use_different_api_versions() {
        let target = json!({"kind": "Deployment", "name": "d"});
        let v1 = |percent: i64| json!({"maxReplicas": 5, "scaleTargetRef": target, "targetCPUUtilizationPercentage": percent});
        let v2 = |percent: i64| json!({"maxReplicas": 5, "scaleTargetRef": target, "metrics": [cpu(percent)]});
        let live = apply_as("old", "v1", &json!({}), v1(50), false).expect("created");
        assert_eq!(live["spec"]["metrics"], json!([cpu(50)]));
        let shared = apply_as("new", "v2", &live, v2(50), false).expect("they agree");
        let versions = |object: &Value| {
            let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
            entries.iter().map(|e| format!("{} {}", e["manager"], e["apiVersion"])).collect::<Vec<_>>()
        };
        assert_eq!(versions(&shared), ["\"new\" \"autoscaling/v2\"", "\"old\" \"autoscaling/v1\""]);
        let error = apply_as("new", "v2", &live, v2(60), false).expect_err("another's field").to_string();
        assert_eq!(error, "Apply failed with 1 conflict: conflict with \"old\": .spec.targetCPUUtilizationPercentage");
        let forced = apply_as("new", "v2", &live, v2(60), true).expect("by force");
        let error = apply_as("old", "v1", &forced, v1(50), false).expect_err("it has changed hands").to_string();
        assert_eq!(error, "Apply failed with 1 conflict: conflict with \"new\": .spec.metrics");
        // A field applied in one version is released by omitting it in another.
        let only =
            json!({"maxReplicas": 5, "minReplicas": 2, "scaleTargetRef": target, "targetCPUUtilizationPercentage": 50});
        let live = apply_as("one", "v1", &json!({}), only, false).expect("created");
        let moved = apply_as("one", "v2", &live, v2(50), false).expect("in the other version");
        assert_eq!((moved["spec"].get("minReplicas"), versions(&moved).len()), (None, 1));
        assert_eq!(moved["spec"]["metrics"], json!([cpu(50)]));
        // Managers of a version that is no longer served are dropped.
        let mut stale = live;
        stale["metadata"]["managedFields"][0]["apiVersion"] = json!("autoscaling/v2beta2");
        let taken = apply_as("two", "v2", &stale, v2(70), false).expect("nobody is left to object");
        assert_eq!(versions(&taken), ["\"two\" \"autoscaling/v2\""]);
    }
}
