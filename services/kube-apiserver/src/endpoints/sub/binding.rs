//! POST pods/<name>/binding: the scheduler's decision.

use super::super::update::ensure_namespace;
use super::super::{Target, decode, encode};
use crate::admission::{self, AdmissionRequest, Operation};
use crate::context::Call;
use crate::storage::{self, Preconditions, Storage, Swap};
use crate::transport::body::{Request, Response};
use crate::transport::respond;
use api_resources::errors::{ApiError, FieldError};
use api_resources::resource::Resource;
use api_resources::strategy::tree::{map_at, object, set, str_at};
use api_resources::strategy::validation::{validate_annotations, validate_labels};
use apimachinery::meta::{self, Condition};
use apimachinery::names;
use serde_json::{Value, json};

/// Binds a pod to a node.
pub async fn create(call: &Call, target: &Target, request: Request) -> Result<Response, ApiError> {
    let mut binding = decode::object(call, request, "", "v1", "Binding").await?.object;
    let pod = pod_of(call, target, &binding)?;
    ensure_namespace(&mut binding, &pod)?;
    let dry_run = call.dry_run()?;
    let admission = AdmissionRequest::new(Operation::Create, &target.res, &pod.namespace, &pod.name, &mut binding);
    let admission = AdmissionRequest { subresource: target.sub.map(|sub| sub.name), ..admission };
    admission::admit_and_validate(&call.context(dry_run), admission).await?;
    let target = &pod;
    let node = node_of(&binding)?;
    let bind = |pod: Value| bound(&target.res, pod, &binding, &node, &call.now);
    if dry_run {
        bind(super::super::read::find(call, target).await?.object())?;
    } else if !bind_cached(&call.state.storage, target, bind).await? {
        let any = Preconditions::default();
        call.state.storage.guaranteed_update(&target.res, &target.namespace, &target.name, &any, bind).await?;
    }
    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    encode::audit_status(call, &status);
    Ok(respond::json(201, &status))
}

/// Spares a read of the store, since the scheduler has its pod from the watch cache. Returns false if that will not do.
async fn bind_cached(
    storage: &Storage,
    pod: &Target,
    bind: impl FnOnce(Value) -> Result<Value, ApiError>,
) -> Result<bool, ApiError> {
    let Some(cached) = storage.peek(&pod.res, &pod.namespace, &pod.name) else { return Ok(false) };
    let Ok(bound) = bind(cached.object()) else { return Ok(false) };
    Ok(matches!(storage.swap(&pod.res, bound, cached.revision).await?, Swap::Done(_)))
}

/// Resolves the pod from the path, or from the body for the legacy `bindings` resource.
fn pod_of(call: &Call, target: &Target, binding: &Value) -> Result<Target, ApiError> {
    let res = call.state.storage.registry().lookup("", "v1", "pods").cloned().ok_or_else(ApiError::no_such_path)?;
    if !target.name.is_empty() && meta::name(binding) != target.name {
        return Err(ApiError::bad_request("name in URL does not match name in Binding object"));
    }
    let name = meta::name(binding);
    if name.is_empty() {
        return Err(ApiError::bad_request("Name parameter required."));
    }
    Ok(Target { res, sub: target.sub, namespace: target.namespace.clone(), name: name.to_string() })
}

fn node_of(binding: &Value) -> Result<String, ApiError> {
    let target = &binding["target"];
    let kind = target["kind"].as_str().unwrap_or_default();
    let mut errors = Vec::new();
    if !matches!(kind, "" | "Node") {
        errors.push(FieldError::not_supported("target.kind", kind, &["Node", "<empty>"]));
    }
    let name = target["name"].as_str().unwrap_or_default();
    if name.is_empty() {
        errors.push(FieldError::required("target.name", ""));
    } else {
        errors.extend(
            names::dns1123_subdomain(name).into_iter().map(|why| FieldError::invalid("target.name", name, why)),
        );
    }
    // They are copied to the pod, which could then never be updated again.
    validate_labels(&mut errors, "metadata.labels", binding["metadata"].get("labels"));
    validate_annotations(&mut errors, "metadata.annotations", binding["metadata"].get("annotations"));
    // Upstream returns the same message, but with status 500.
    let words: Vec<String> = errors.iter().map(ToString::to_string).collect();
    match &words[..] {
        [] => Ok(name.to_string()),
        [one] => Err(ApiError::bad_request(one)),
        all => Err(ApiError::bad_request(format!("[{}]", all.join(", ")))),
    }
}

/// Assigns the pod to the node; 409 if it is already bound, terminating or gated.
fn bound(res: &Resource, mut pod: Value, binding: &Value, node: &str, now: &str) -> Result<Value, ApiError> {
    for (field, label) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
        let want = str_at(binding, &["metadata", field]);
        let have = str_at(&pod, &["metadata", field]);
        if !want.is_empty() && want != have {
            return Err(storage::precondition_failed(res, &pod, label, want, have));
        }
    }
    let name = meta::name(&pod).to_string();
    let conflict = |reason: String| Err(ApiError::conflict(res.group(), "pods/binding", &name, &reason));
    if meta::deletion_timestamp(&pod).is_some() {
        return conflict(format!("pod {name} is being deleted, cannot be assigned to a host"));
    }
    match pod["spec"]["nodeName"].as_str().unwrap_or_default() {
        "" => {}
        taken => return conflict(format!("pod {name} is already assigned to node {taken:?}")),
    }
    if pod["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        return conflict(format!("pod {name} has non-empty .spec.schedulingGates"));
    }
    meta::child_mut(&mut pod, "spec").insert("nodeName".into(), node.into());
    for (key, value) in meta::annotations(binding).into_iter().flatten() {
        meta::set_annotation(&mut pod, key, value.as_str().unwrap_or_default());
    }
    for (key, value) in map_at(binding, &["metadata", "labels"]).into_iter().flatten() {
        set(object(object(&mut pod, "metadata"), "labels"), key, value.clone());
    }
    // Binding makes the nomination obsolete (KEP-5278).
    if let Some(status) = pod.get_mut("status").and_then(Value::as_object_mut) {
        status.remove("nominatedNodeName");
    }
    let scheduled = Condition { kind: "PodScheduled", status: "True", reason: "", message: "" };
    meta::set_condition(&mut pod, scheduled, now);
    strip_empty_condition_texts(&mut pod);
    Ok(pod)
}

/// Omits the empty reason and message of the PodScheduled condition.
fn strip_empty_condition_texts(pod: &mut Value) {
    let conditions = pod.pointer_mut("/status/conditions").and_then(Value::as_array_mut).into_iter().flatten();
    for condition in conditions.filter(|c| c["type"] == "PodScheduled") {
        if let Some(map) = condition.as_object_mut() {
            map.retain(|key, value| !(matches!(key.as_str(), "reason" | "message") && value == ""));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_bound_once() {
        let pods = crate::testing::lookup("", "v1", "pods").expect("built in");
        let pod = json!({"metadata": {"name": "p"}, "spec": {}, "status": {"nominatedNodeName": "m"}});
        let binding =
            json!({"metadata": {"annotations": {"a": "b"}, "labels": {"zone": "z"}}, "target": {"name": "n"}});
        let once = bound(pods, pod, &binding, "n", "t").expect("bound");
        assert_eq!(once["spec"]["nodeName"], "n");
        assert_eq!(once["status"].get("nominatedNodeName"), None);
        assert_eq!(
            once["status"]["conditions"],
            json!([{"type": "PodScheduled", "status": "True", "lastTransitionTime": "t"}])
        );
        assert_eq!(once["metadata"]["annotations"], json!({"a": "b"}));
        assert_eq!(once["metadata"]["labels"], json!({"zone": "z"}));
        let twice = bound(pods, once, &binding, "m", "t").expect_err("taken");
        assert_eq!(
            twice.to_string(),
            "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n\""
        );
    }
}
