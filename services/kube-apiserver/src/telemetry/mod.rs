//! The API groups that this server answers by asking `telemetry` on the nodes: [`usage`] (metrics.k8s.io), [`custom`]
//! (custom.metrics.k8s.io), and [`series`], [`alerts`] and [`logs`] (telemetry.corten.dev).
//!
//! Nothing is stored, not even APIServices: Helm and `kubectl create` refuse to replace an object, and a user's own
//! APIService must be free to take a group over. Discovery is a constant, so no node can hold it up. [`nodes`] chooses
//! whom to ask, and [`trust`] what to believe.

mod alerts;
mod custom;
mod logs;
mod nodes;
mod parameters;
mod series;
mod trust;
mod usage;

pub use logs::{is_requested as is_long_running, rights};

use api_resources::discovery::{Priority, Registration, Remote};
use api_resources::errors::ApiError;
use serde_json::{Value, json};

use crate::config::Config;
use crate::context::Call;
use crate::transport::body::Response;

struct Group {
    name: &'static str,
    versions: &'static [&'static str],
    is_enabled: fn(&Config) -> bool,
    resources: fn() -> Vec<Value>,
}

/// No resource can be deleted or watched, so the namespace controller, the garbage collector and quotas pass them by.
const GROUPS: &[Group] = &[
    Group {
        name: usage::GROUP,
        // kubectl and the autoscaler ask for v1beta1 whatever is preferred.
        versions: &["v1", "v1beta1"],
        is_enabled: |config| config.metrics_apis,
        resources: || {
            let verbs = ["get", "list"];
            vec![resource("nodes", "NodeMetrics", false, &verbs), resource("pods", "PodMetrics", true, &verbs)]
        },
    },
    Group {
        name: custom::GROUP,
        versions: &["v1beta2", "v1beta1"],
        is_enabled: |config| config.metrics_apis,
        resources: || custom::fixed_metrics().map(|name| resource(&name, "MetricValueList", true, &["get"])).collect(),
    },
    Group {
        name: telemetry_api::GROUP,
        versions: &["v1"],
        is_enabled: |config| config.telemetry_api,
        // Without a verb, tools that list everything spare the two that need parameters.
        resources: || {
            vec![
                resource("alerts", "Alert", true, &["list"]),
                resource("logs", "LogLine", true, &[]),
                resource("series", "Series", true, &[]),
            ]
        },
    },
];

/// That of metrics-server: below custom resources, so that `pods` and `alerts` keep their other meanings.
const PRIORITY: Priority = Priority { group: 100, version: 100 };

fn resource(name: &str, kind: &str, namespaced: bool, verbs: &[&str]) -> Value {
    json!({"name": name, "singularName": "", "namespaced": namespaced, "kind": kind, "verbs": verbs})
}

/// Builds the APIResourceList of a group version.
pub fn resources(group: &str, version: &str) -> Option<Value> {
    let resources = (GROUPS.iter().find(|known| known.name == group)?.resources)();
    let group_version = format!("{group}/{version}");
    Some(json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group_version, "resources": resources}))
}

/// Describes the enabled group versions for discovery.
pub fn registrations(config: &Config) -> Vec<Registration> {
    let groups = GROUPS.iter().filter(|group| (group.is_enabled)(config));
    let registration = |(group, version): (&str, &str)| {
        let list = resources(group, version).unwrap_or_default().to_string();
        let remote = Some(Remote::parse(list.as_bytes(), group, version));
        Registration { group: group.into(), version: version.into(), priority: PRIORITY, remote }
    };
    groups.flat_map(|group| group.versions.iter().map(|version| (group.name, *version))).map(registration).collect()
}

/// Answers an authorized request for a resource of one of the [`registrations`].
pub async fn serve(call: &Call) -> Result<Response, ApiError> {
    let a = call.attributes();
    if !matches!(a.verb.as_str(), "get" | "list") {
        return Err(ApiError::method_not_allowed(&a.group, &a.resource));
    }
    let is_collection = a.verb == "list" && a.name.is_empty();
    match (a.group.as_str(), a.resource.as_str(), a.subresource.as_str()) {
        (usage::GROUP, "nodes", "") if a.namespace.is_empty() => usage::of_nodes(call).await,
        (usage::GROUP, "pods", "") if a.verb == "list" || !a.namespace.is_empty() => usage::of_pods(call).await,
        (custom::GROUP, ..) if call.info.rest.is_empty() => custom::serve(call).await,
        (telemetry_api::GROUP, "series", "") if is_collection => series::serve(call).await,
        (telemetry_api::GROUP, "alerts", "") if is_collection => alerts::serve(call).await,
        (telemetry_api::GROUP, "logs", "") if is_collection => logs::serve(call).await,
        _ => Err(ApiError::no_such_path()),
    }
}

/// Builds a Table whose first column is the name.
fn table(columns: &[&str], rows: impl Iterator<Item = Value>) -> Value {
    let column = |(index, name)| {
        let format = if index == 0 { "name" } else { "" };
        json!({"name": name, "type": "string", "format": format, "description": "", "priority": 0})
    };
    let columns: Value = columns.iter().enumerate().map(column).collect();
    let rows: Value = rows.map(|cells| json!({"cells": cells})).collect();
    json!({"kind": "Table", "columnDefinitions": columns, "rows": rows})
}

#[cfg(test)]
mod tests {
    use super::*;
    use apimachinery::tree::items;

    #[test]
    fn controllers_find_nothing_to_watch_or_delete() {
        for resource in GROUPS.iter().flat_map(|group| (group.resources)()) {
            assert!(items(&resource, &["verbs"]).iter().all(|verb| verb == "get" || verb == "list"), "{resource}");
        }
    }
}
