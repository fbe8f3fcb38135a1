//! The CustomResourceDefinitions. An older schema would prune the fields of a later release, so none is put back.

use apimachinery::meta;
use client::{Client, ListParams, Patch, Resource};
use semver::Version;
use serde_json::{Value, json};

use super::{MACHINES, POOLS};

const DEFINITIONS: Resource =
    Resource::new("apiextensions.k8s.io", "v1", "customresourcedefinitions", "CustomResourceDefinition", false);
const VERSIONS: [(Resource, &str); 2] =
    [(MACHINES, include_str!("machine.yaml")), (POOLS, include_str!("machine_pool.yaml"))];
/// The annotation with the release that last wrote a definition.
const WRITER: &str = "metal.corten.dev/release";
const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Creates or updates them, and fails until both kinds are served.
pub async fn install(client: &Client) -> Result<(), client::Error> {
    for (resource, version) in VERSIONS {
        let mut wanted = definition(resource, version);
        match client.get(DEFINITIONS, None, meta::name(&wanted)).await {
            Err(error) if error.is_not_found() => client.create(DEFINITIONS, None, &wanted).await?,
            Ok(found) if !is_newer(&found, RELEASE) => {
                wanted["metadata"]["resourceVersion"] = meta::resource_version(&found).into();
                client.patch(DEFINITIONS, None, meta::name(&found), None, &Patch::Merge(wanted)).await?
            }
            found => found?,
        };
    }
    for (resource, _) in VERSIONS {
        client.list(resource, None, &ListParams { limit: 1, ..ListParams::default() }).await?;
    }
    Ok(())
}

fn is_newer(definition: &Value, release: &str) -> bool {
    meta::annotation(definition, WRITER).and_then(|text| Version::parse(text).ok()) > Version::parse(release).ok()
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
        "metadata": {"name": format!("{}.{}", resource.plural, resource.group), "annotations": {WRITER: RELEASE}},
        "spec": {
            "group": resource.group,
            "scope": "Cluster",
            "names": {"plural": resource.plural, "kind": resource.kind},
            "versions": [version],
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_release_is_left_alone() {
        for (writer, expected) in [("0.8.1", false), ("0.9.0-rc.1", false), ("0.9.0", false), ("0.10.0", true)] {
            assert_eq!(
                is_newer(&json!({"metadata": {"annotations": {WRITER: writer}}}), "0.9.0"),
                expected,
                "{writer}"
            );
        }
        assert!(!is_newer(&json!({}), RELEASE));
        assert!(is_newer(&definition(MACHINES, VERSIONS[0].1), "0.0.1"));
    }
}
