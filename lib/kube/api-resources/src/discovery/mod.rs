//! Legacy and aggregated discovery documents. This file describes one group version; a [`Catalog`] merges all of them
//! with those of aggregated servers, in order of [`Priority`].

mod catalog;
mod priority;

pub use catalog::{Aggregated, Catalog, Registration, Remote};
pub use priority::Priority;

use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::resource::{Resource, Verb};

/// Builds the APIVersions at `/api`, advertising `address` to all clients.
pub fn core_versions(address: Option<SocketAddr>) -> Value {
    let addresses: Vec<Value> =
        address.iter().map(|a| json!({"clientCIDR": "0.0.0.0/0", "serverAddress": a.to_string()})).collect();
    json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": addresses})
}

/// Builds the APIResourceList at `/api/v1` or `/apis/<group>/<version>`.
pub fn resources(served: &[Arc<Resource>], group: &str, version: &str) -> Option<Value> {
    let rows: Vec<_> = served.iter().filter(|r| r.group() == group && r.version() == version).collect();
    let first = rows.first()?;
    let mut list = Vec::new();
    for r in &rows {
        list.push(legacy(r));
        for s in r.subresources {
            list.push(legacy_sub(r, s));
        }
    }
    list.sort_by(|a, b| a["name"].as_str().cmp(&b["name"].as_str()));
    Some(json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": first.api_version(), "resources": list}))
}

fn verbs(verbs: &[Verb]) -> Vec<&'static str> {
    let mut names: Vec<&'static str> = verbs.iter().map(|v| v.name()).collect();
    names.sort_unstable();
    names
}

fn legacy(r: &Resource) -> Value {
    let mut out = json!({
        "name": r.plural(), "singularName": r.singular, "namespaced": r.namespaced, "kind": r.kind(), "verbs": verbs(r.verbs),
    });
    if r.custom.is_some() {
        // Upstream does not sort these.
        out["verbs"] = json!(["delete", "deletecollection", "get", "list", "patch", "create", "update", "watch"]);
    }
    if !r.short_names.is_empty() {
        out["shortNames"] = json!(r.short_names);
    }
    if !r.categories.is_empty() {
        out["categories"] = json!(r.categories);
    }
    if !r.is_virtual() {
        out["storageVersionHash"] = json!(storage_version_hash(r));
    }
    out
}

fn legacy_sub(r: &Resource, s: &crate::resource::Subresource) -> Value {
    let (group, version, kind) = s.gvk(r);
    let mut out = json!({
        "name": format!("{}/{}", r.plural(), s.name), "singularName": "", "namespaced": r.namespaced, "kind": kind, "verbs": verbs(s.verbs),
    });
    if (group, version) != (r.group(), r.version()) {
        out["group"] = json!(group);
        out["version"] = json!(version);
    }
    out
}

/// Hashes group, version and kind to eight bytes, which change with the storage version.
fn storage_version_hash(r: &Resource) -> String {
    let version =
        r.custom.as_ref().map_or(r.stored_as.unwrap_or(r.version()), |custom| &custom.definition.storage_version);
    let digest = Sha256::digest(format!("{}/{version}/{}", r.group(), r.kind()));
    STANDARD.encode(&digest[..8])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_documents() {
        let served = &crate::table::builtin();
        let apps = resources(served, "apps", "v1").expect("apps");
        let names: Vec<&str> =
            apps["resources"].as_array().into_iter().flatten().filter_map(|r| r["name"].as_str()).collect();
        assert!(names.contains(&"deployments") && names.contains(&"deployments/scale"));
        let list = apps["resources"].as_array().expect("list");
        let scale = list.iter().find(|r| r["name"] == "deployments/scale").expect("scale");
        assert_eq!((&scale["group"], &scale["kind"]), (&json!("autoscaling"), &json!("Scale")));
        assert!(resources(served, "apps", "v2").is_none());
    }
}
