//! The downward API: resolves pod fields and resources to strings. Pure.

use apimachinery::strconv::quote;
use serde_json::Value;

use crate::pod::{Container, Map, Pod, ResourceFieldRef, amount};
use crate::resources::limit;

/// A downward API reference that cannot be resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    #[error("unsupported fieldPath: {path}")]
    UnsupportedPath { path: String },
    #[error("container {container_name} not found")]
    UnknownContainer { container_name: String },
    #[error("unsupported resource: {resource}")]
    UnsupportedResource { resource: String },
}

/// Values exposed by the downward API that are not in the pod spec.
#[derive(Clone, Debug, Default)]
pub struct DownwardContext {
    pub node_name: String,
    pub host_ips: Vec<String>,
    pub pod_ips: Vec<String>,
    /// Node allocatable, the default for missing limits.
    pub allocatable: Map,
}

pub fn field(pod: &Pod, context: &DownwardContext, path: &str) -> Result<String, FieldError> {
    let metadata = &pod.metadata;
    if let Some((map, key)) = subscript(path) {
        let map = match map {
            "metadata.labels" => &metadata.labels,
            "metadata.annotations" => &metadata.annotations,
            _ => return Err(unsupported(path)),
        };
        return Ok(map.get(key).cloned().unwrap_or_default());
    }
    let first = |list: &[String]| list.first().cloned().unwrap_or_default();
    Ok(match path {
        "metadata.name" => metadata.name.clone(),
        "metadata.namespace" => metadata.namespace.clone(),
        "metadata.uid" => metadata.uid.clone(),
        "metadata.labels" => format_map(&metadata.labels),
        "metadata.annotations" => format_map(&metadata.annotations),
        "spec.nodeName" => context.node_name.clone(),
        "spec.serviceAccountName" => pod.spec.service_account_name.clone(),
        "status.hostIP" => first(&context.host_ips),
        "status.hostIPs" => context.host_ips.join(","),
        "status.podIP" => first(&context.pod_ips),
        "status.podIPs" => context.pod_ips.join(","),
        _ => return Err(unsupported(path)),
    })
}

fn unsupported(path: &str) -> FieldError {
    FieldError::UnsupportedPath { path: path.to_owned() }
}

/// Splits `metadata.labels['key']` into field and key.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (map, rest) = path.split_once("['")?;
    Some((map, rest.strip_suffix("']")?))
}

/// One `key="value"` line for each entry, in order of keys.
fn format_map(map: &Map) -> String {
    map.iter().map(|(key, value)| format!("{key}={}", quote(value))).collect::<Vec<_>>().join("\n")
}

pub fn resource(
    pod: &Pod,
    own: Option<&Container>,
    context: &DownwardContext,
    reference: &ResourceFieldRef,
) -> Result<String, FieldError> {
    let container = if reference.container_name.is_empty() { own } else { pod.container(&reference.container_name) };
    let container =
        container.ok_or_else(|| FieldError::UnknownContainer { container_name: reference.container_name.clone() })?;
    let (kind, name) = reference
        .resource
        .split_once('.')
        .ok_or_else(|| FieldError::UnsupportedResource { resource: reference.resource.clone() })?;
    let amount = match kind {
        "limits" => match limit(pod, container, name) {
            0 if matches!(name, "cpu" | "memory" | "ephemeral-storage") => amount(&context.allocatable, name),
            limit => limit,
        },
        "requests" => amount(&container.resources.requests, name),
        _ => return Err(FieldError::UnsupportedResource { resource: reference.resource.clone() }),
    };
    let divisor = match &reference.divisor {
        Value::String(text) => apimachinery::quantity::Quantity::parse(text).map_or(0, |q| q.milli()),
        Value::Number(number) => i128::from(number.as_i64().unwrap_or(0)) * 1000,
        _ => 0,
    };
    let divisor = if divisor <= 0 { 1000 } else { divisor };
    Ok(((amount + divisor - 1) / divisor).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod() -> Pod {
        Pod::from_value(&json!({
            "metadata": {"name": "p", "namespace": "n", "labels": {"b": "2", "a": "x\"y"}, "annotations": {"k/l": "v"}},
            "spec": {"containers": [{"name": "c", "resources": {"limits": {"cpu": "1500m"}, "requests": {"memory": "100Mi"}}}]},
        }))
        .unwrap()
    }

    #[test]
    fn field_refs_render_as_strings() {
        let context = DownwardContext { pod_ips: vec!["1.2.3.4".into(), "::1".into()], ..DownwardContext::default() };
        let get = |path: &str| field(&pod(), &context, path);
        assert_eq!(get("metadata.name").unwrap(), "p");
        assert_eq!(get("metadata.annotations['k/l']").unwrap(), "v");
        assert_eq!(get("metadata.labels").unwrap(), "a=\"x\\\"y\"\nb=\"2\"");
        assert_eq!(get("status.podIP").unwrap(), "1.2.3.4");
        assert_eq!(get("status.podIPs").unwrap(), "1.2.3.4,::1");
        assert!(get("spec.nope").is_err());
    }

    #[test]
    fn resources_round_up_by_divisor() {
        let context =
            DownwardContext { allocatable: Map::from([("memory".into(), "2Gi".into())]), ..DownwardContext::default() };
        let pod = pod();
        let get = |resource_name: &str, divisor: &str| {
            let reference = ResourceFieldRef {
                resource: resource_name.into(),
                divisor: json!(divisor),
                ..ResourceFieldRef::default()
            };
            resource(&pod, pod.spec.containers.first(), &context, &reference).unwrap()
        };
        assert_eq!(get("limits.cpu", "0"), "2");
        assert_eq!(get("limits.cpu", "1m"), "1500");
        assert_eq!(get("requests.memory", "1Mi"), "100");
        assert_eq!(get("limits.memory", "1Gi"), "2");
    }
}
