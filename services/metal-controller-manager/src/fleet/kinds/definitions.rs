//! The CustomResourceDefinitions. An existing one is never changed, since it may be that of a later release.

use client::{Client, ListParams, Resource};
use serde_json::{Value, json};

use super::{MACHINES, POOLS};

const DEFINITIONS: Resource =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);
const VERSIONS: [(Resource, &str); 2] =
    [(MACHINES, include_str!("machine.yaml")), (POOLS, include_str!("machine_pool.yaml"))];

/// Creates the missing ones, and fails until both kinds are served.
pub async fn install(client: &Client) -> Result<(), client::Error> {
    for (resource, version) in VERSIONS {
        match client.create(DEFINITIONS, None, &definition(resource, version)).await {
            Err(error) if !error.is_already_exists() => return Err(error),
            _ => {}
        }
    }
    for (resource, _) in VERSIONS {
        client.list(resource, None, &ListParams { limit: 1, ..ListParams::default() }).await?;
    }
    Ok(())
}

fn definition(resource: Resource<'_>, version: &str) -> Value {
    let text = |description: &str| json!({"type": "string", "description": description});
    let condition = json!({
        "type": text("What it is about."),
        "status": text("True or False."),
        "reason": text("The cause in one word."),
        "message": text("The cause for people."),
        "lastTransitionTime": text("When the status last changed."),
    });
    let status = json!({"conditions": {"type": "array", "items": {"type": "object", "properties": condition}}});
    let common = json!({
        "name": resource.version, "served": true, "storage": true, "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": {"properties": {"status": {"properties": status}}}},
    });
    let version = apimachinery::yaml::parse(version.as_bytes()).map(|(version, _)| version).unwrap_or_default();
    let version = apimachinery::patch::merge(version, &common).unwrap_or_default();
    json!({
        "apiVersion": DEFINITIONS.api_version(),
        "kind": DEFINITIONS.kind,
        "metadata": {"name": format!("{}.{}", resource.plural, resource.group)},
        "spec": {
            "group": resource.group,
            "scope": "Cluster",
            "names": {"plural": resource.plural, "kind": resource.kind},
            "versions": [version],
        },
    })
}
