//! Legacy and aggregated discovery documents, generated from the served resources.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use serde_json::{Value, json};
use sha2::{Digest, Sha256, Sha512};
use std::fmt::Write as _;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::resource::{Gvk, Resource, Verb};

/// Priority order of groups, which clients use to resolve ambiguous resource names.
const ORDER: [&str; 17] = [
    "apiregistration.k8s.io",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
];

/// Orders versions from most to least preferred: v10, v2, v1, v3beta2, v1beta1, v2alpha1, then other names.
pub fn compare_versions(a: &str, b: &str) -> Ordering {
    version_rank(b).cmp(&version_rank(a)).then_with(|| a.cmp(b))
}

/// Returns stability, major and minor number of a version that follows the convention.
fn version_rank(version: &str) -> Option<(u8, u64, u64)> {
    let number = |text: &str| text.parse().ok().filter(|_| !text.starts_with('+'));
    let rest = version.strip_prefix('v')?;
    let split = |stability, word| rest.split_once(word).map(|(major, minor)| (stability, major, minor));
    let (stability, major, minor) = split(0, "alpha").or_else(|| split(1, "beta")).unwrap_or((2, rest, "0"));
    Some((stability, number(major)?, number(minor)?))
}

/// Builds the APIVersions at `/api`, advertising `address` to all clients.
pub fn core_versions(address: Option<SocketAddr>) -> Value {
    let addresses: Vec<Value> =
        address.iter().map(|a| json!({"clientCIDR": "0.0.0.0/0", "serverAddress": a.to_string()})).collect();
    json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": addresses})
}

/// Lists the paths of all discovery documents.
pub fn paths(served: &[Arc<Resource>]) -> Vec<String> {
    let mut paths: Vec<String> = ["/api", "/apis", "/apis/"].map(str::to_string).into();
    for group in std::iter::once("").chain(group_names(served)) {
        let root = if group.is_empty() { "/api".to_string() } else { format!("/apis/{group}") };
        paths.extend(versions(served, group).into_iter().map(|version| format!("{root}/{version}")));
        if !group.is_empty() {
            paths.push(root);
        }
    }
    paths
}

/// Builds the APIGroupList at `/apis`.
pub fn groups(served: &[Arc<Resource>]) -> Value {
    let groups: Vec<Value> = group_names(served).into_iter().map(|name| group_entry(served, name)).collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// Builds the APIGroup at `/apis/<group>`.
pub fn group(served: &[Arc<Resource>], name: &str) -> Option<Value> {
    let name = group_names(served).into_iter().find(|g| *g == name)?;
    let mut entry = group_entry(served, name);
    entry["kind"] = json!("APIGroup");
    entry["apiVersion"] = json!("v1");
    Some(entry)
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

/// Serialized aggregated discovery document for `/api` or `/apis`.
pub struct Aggregated {
    pub bytes: Bytes,
    /// ETag in upstream's format: SHA-512 as uppercase hex.
    pub hash: String,
}

pub(crate) fn aggregated_document(served: &[Arc<Resource>], core: bool) -> Aggregated {
    document(&aggregated(served, core))
}

fn document(value: &Value) -> Aggregated {
    let bytes = value.to_string().into_bytes();
    let hash = Sha512::digest(&bytes).iter().fold(String::with_capacity(128), |mut text, byte| {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02X}");
        text
    });
    Aggregated { bytes: bytes.into(), hash }
}

/// Builds the APIGroupDiscoveryList (apidiscovery.k8s.io/v2) for `/api` or `/apis`.
fn aggregated(served: &[Arc<Resource>], core: bool) -> Value {
    let names = if core { vec![""] } else { group_names(served) };
    let items: Vec<Value> = names.into_iter().map(|name| aggregated_group(served, name)).collect();
    json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {}, "items": items})
}

fn group_names(served: &[Arc<Resource>]) -> Vec<&str> {
    let mut names = Vec::new();
    for r in served.iter().filter(|r| !r.group().is_empty()) {
        if !names.contains(&r.group()) {
            names.push(r.group());
        }
    }
    // A group that is not in the list comes last, in the table's order (the sort is stable).
    names.sort_by_key(|n| ORDER.iter().position(|o| o == n).unwrap_or(ORDER.len()));
    names
}

fn versions<'a>(served: &'a [Arc<Resource>], group: &str) -> Vec<&'a str> {
    let mut versions = Vec::new();
    for r in served.iter().filter(|r| r.group() == group) {
        if !versions.contains(&r.version()) {
            versions.push(r.version());
        }
    }
    versions
}

fn group_entry(served: &[Arc<Resource>], name: &str) -> Value {
    let versions: Vec<Value> = versions(served, name)
        .into_iter()
        .map(|v| json!({"groupVersion": format!("{name}/{v}"), "version": v}))
        .collect();
    json!({"name": name, "versions": versions, "preferredVersion": versions.first()})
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
    let version = r.custom.as_ref().map_or(r.version(), |custom| &custom.definition.storage_version);
    let digest = Sha256::digest(format!("{}/{version}/{}", r.group(), r.kind()));
    STANDARD.encode(&digest[..8])
}

fn aggregated_group(served: &[Arc<Resource>], name: &str) -> Value {
    let versions: Vec<Value> = versions(served, name)
        .into_iter()
        .map(|v| {
            let rows = served.iter().filter(|r| r.group() == name && r.version() == v);
            // Sorted, so that the document is the same whatever the table's order.
            let sorted: BTreeMap<&str, Value> = rows.map(|r| (r.plural(), aggregated_row(r))).collect();
            json!({"version": v, "freshness": "Current", "resources": sorted.into_values().collect::<Vec<_>>()})
        })
        .collect();
    let metadata = if name.is_empty() { json!({}) } else { json!({"name": name}) };
    json!({"metadata": metadata, "versions": versions})
}

fn aggregated_row(r: &Resource) -> Value {
    let kind = |(group, version, kind): Gvk<'_>| json!({"group": group, "version": version, "kind": kind});
    let mut out = json!({
        "resource": r.plural(),
        "responseKind": kind((r.group(), r.version(), r.kind())),
        "scope": if r.namespaced { "Namespaced" } else { "Cluster" },
        "singularResource": r.singular,
        "verbs": verbs(r.verbs),
    });
    if !r.short_names.is_empty() {
        out["shortNames"] = json!(r.short_names);
    }
    if !r.categories.is_empty() {
        out["categories"] = json!(r.categories);
    }
    if !r.subresources.is_empty() {
        let subs: Vec<Value> = r
            .subresources
            .iter()
            .map(|s| json!({"subresource": s.name, "responseKind": kind(s.gvk(r)), "verbs": verbs(s.verbs)}))
            .collect();
        out["subresources"] = json!(subs);
    }
    out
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
        assert!(resources(served, "apps", "v2").is_none() && group(served, "nope").is_none());
        for g in groups(served)["groups"].as_array().expect("groups") {
            assert!(g["versions"].as_array().is_some_and(|v| v.contains(&g["preferredVersion"])));
        }
        assert_eq!(groups(served,)["groups"][0]["name"], "apiregistration.k8s.io");
    }

    #[test]
    fn aggregated_discovery_lists_every_resource() {
        let served = &crate::table::builtin();
        let count = |core| {
            let doc = aggregated(served, core);
            let groups = doc["items"].as_array().cloned().unwrap_or_default();
            groups
                .iter()
                .flat_map(|g| g["versions"].as_array().cloned().unwrap_or_default())
                .map(|v| v["resources"].as_array().map_or(0, Vec::len))
                .sum::<usize>()
        };
        assert_eq!(count(true) + count(false), served.len());
        let core = aggregated(served, true);
        let pods = core["items"][0]["versions"][0]["resources"]
            .as_array()
            .and_then(|l| l.iter().find(|r| r["resource"] == "pods").cloned())
            .expect("pods");
        assert_eq!(pods["shortNames"], json!(["po"]));
        assert_eq!(pods["scope"], "Namespaced");
        assert!(pods["subresources"].as_array().is_some_and(|s| s.iter().any(|s| s["subresource"] == "eviction")));
    }
}
