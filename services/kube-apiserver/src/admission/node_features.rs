//! Refuses changes of a bound pod that its node could never follow.

use std::sync::Arc;

use api_resources::errors::ApiError;
use apimachinery::meta;
use apimachinery::tree::{at, str_at};
use component_helpers::declared_features::{is_declared, required_for_update};
use component_helpers::resource::{pod_totals, resource_list};
use serde_json::Value;

use super::{AdmissionFuture, AdmissionRequest, Plugin, get_object};
use crate::context::Context;
use crate::storage::Stored;

/// Compares an update with the node's `status.declaredFeatures` (KEP-5328).
pub struct NodeDeclaredFeatureValidator;

impl Plugin for NodeDeclaredFeatureValidator {
    fn name(&self) -> &'static str {
        "NodeDeclaredFeatureValidator"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            let Some(old) = before_resize(request) else { return Ok(()) };
            let mut missing = required_for_update(&old["spec"], &request.object["spec"]);
            if missing.is_empty() {
                return Ok(());
            }
            let node = node_of(cx, request).await?.object();
            missing.retain(|feature| !is_declared(&node, feature));
            if missing.is_empty() {
                return Ok(());
            }
            let (missing, name) = (missing.join(", "), meta::name(&node));
            Err(request
                .forbidden(&format!("pod update requires features {missing} which are not available on node {name:?}")))
        })
    }
}

/// Refuses a resize that would stay infeasible.
pub struct PodResizeValidator;

impl Plugin for PodResizeValidator {
    fn name(&self) -> &'static str {
        "PodResizeValidator"
    }

    fn validate<'a>(&'a self, cx: &'a Context<'_>, request: &'a AdmissionRequest<'_>) -> AdmissionFuture<'a> {
        Box::pin(async move {
            if before_resize(request).is_none() {
                return Ok(());
            }
            match obstacle(request.object, &node_of(cx, request).await?.object()) {
                Some((cause, message)) => Err(request.forbidden(&message).with_cause(cause, "", "")),
                None => Ok(()),
            }
        })
    }
}

/// Returns the old pod if the request resizes a bound one. No other update can change resources.
fn before_resize<'a>(request: &AdmissionRequest<'a>) -> Option<&'a Value> {
    let is_resize = request.subresource == Some("resize") && request.resource.plural() == "pods";
    request.old.filter(|old| {
        is_resize && old["spec"] != request.object["spec"] && !str_at(old, &["spec", "nodeName"]).is_empty()
    })
}

async fn node_of(cx: &Context<'_>, request: &AdmissionRequest<'_>) -> Result<Arc<Stored>, ApiError> {
    let name = str_at(request.object, &["spec", "nodeName"]);
    get_object(cx, "", "nodes", "", name).await?.ok_or_else(|| request.forbidden(&format!("node {name:?} not found")))
}

/// Returns the type of the cause, and the message.
fn obstacle(pod: &Value, node: &Value) -> Option<(&'static str, String)> {
    let lists = [pod_totals(pod, "requests"), resource_list(at(node, &["status", "allocatable"]))];
    let excess = |(name, milli_per_unit): (&str, i128)| {
        let [requested, allocatable] =
            lists.each_ref().map(|list| list.get(name).map_or(0, |q| q.milli() / milli_per_unit));
        (requested > allocatable).then(|| format!("{name}, requested: {requested}, allocatable: {allocatable}"))
    };
    let excesses: Vec<String> = [("cpu", 1), ("memory", 1000)].into_iter().filter_map(excess).collect();
    if !excesses.is_empty() {
        return Some((
            "NodeCapacity",
            format!("Node didn't have enough allocatable resources: {}", excesses.join("; ")),
        ));
    }
    let (name, os) = (meta::name(node), meta::label(node, "kubernetes.io/os").unwrap_or_default());
    (os != "linux").then(|| {
        ("UnsupportedPlatform", format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_resize_must_fit_an_empty_linux_node() {
        let lack = "Node didn't have enough allocatable resources: cpu, requested: 2001, allocatable: 2000; \
                    memory, requested: 2048, allocatable: 1024";
        let platform = r#"pod resize is only supported on linux nodes, node "n" is "windows""#;
        for (cpu, memory, os, want) in [
            ("2", "1Ki", "linux", None),
            ("2001m", "2Ki", "linux", Some(("NodeCapacity", lack.to_owned()))),
            ("1", "1", "windows", Some(("UnsupportedPlatform", platform.to_owned()))),
        ] {
            let pod = json!({"spec": {"resources": {"requests": {"cpu": cpu, "memory": memory}}}});
            let node = json!({"metadata": {"name": "n", "labels": {"kubernetes.io/os": os}},
                "status": {"allocatable": {"cpu": "2", "memory": "1Ki"}}});
            assert_eq!(obstacle(&pod, &node), want);
        }
    }
}
