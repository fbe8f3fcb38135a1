//! API discovery: finds the server's resources, each in one version.

use std::collections::{BTreeMap, HashSet};
use std::sync::LazyLock;

use apimachinery::{meta, tree};
use client::{Client, Resource};
use parking_lot::Mutex;
use serde_json::Value;

/// A resource and the verbs that it supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discovered {
    pub resource: Resource<'static>,
    pub verbs: Vec<String>,
}

impl Discovered {
    /// Tells whether the resource supports all of these verbs.
    pub fn can(&self, verbs: &[&str]) -> bool {
        verbs.iter().all(|verb| self.verbs.iter().any(|v| v == verb))
    }
}

/// The result of discovery, which can be partial.
#[derive(Debug, Default)]
pub struct Discovery {
    /// All resources, without subresources.
    pub resources: Vec<Discovered>,
    /// Each group's versions that are not stale, the preferred one first.
    pub versions: BTreeMap<String, Vec<String>>,
    /// Error messages by `group/version`.
    pub failures: BTreeMap<String, String>,
}

/// Runs discovery. A stale group version is recorded and skipped. Only the API server itself is asked, so a broken
/// aggregated API delays nothing.
pub async fn discover(client: &Client) -> Result<Discovery, client::Error> {
    let mut discovery = Discovery::default();
    for root in ["/api", "/apis"] {
        discovery.read(&client.discover(root).await?);
    }
    Ok(discovery)
}

impl Discovery {
    /// Adds an APIGroupDiscoveryList. Versions come in order of preference, and some kinds are only in a later one.
    fn read(&mut self, list: &Value) {
        for group in tree::items(list, &["items"]) {
            for version in tree::items(group, &["versions"]) {
                let group = meta::name(group);
                let name = tree::str_at(version, &["version"]);
                let fresh = self.versions.entry(group.to_owned()).or_default();
                if version["freshness"] == "Stale" {
                    let path = format!("{group}/{name}");
                    self.failures.insert(path.clone(), format!("stale GroupVersion discovery: {path}"));
                } else {
                    fresh.push(name.to_owned());
                    self.add(parse(group, name, version));
                }
            }
        }
    }

    /// Adds the resources that no earlier version has provided.
    fn add(&mut self, found: Vec<Discovered>) {
        let new: Vec<_> = found.into_iter().filter(|new| !self.resources.iter().any(|old| same(old, new))).collect();
        self.resources.extend(new);
    }

    /// Merges this result with the previous one. A group with failures keeps its resources, whose objects still exist.
    pub fn merged_with(&self, before: &[Discovered]) -> Vec<Discovered> {
        let failed = |d: &&Discovered| {
            self.failures.keys().any(|path| path.split_once('/').is_some_and(|(group, _)| group == d.resource.group))
        };
        let mut known: Vec<_> = before.iter().filter(failed).cloned().collect();
        let new: Vec<_> =
            self.resources.iter().filter(|new| !known.iter().any(|old| same(old, new))).cloned().collect();
        known.extend(new);
        known
    }
}

fn same(one: &Discovered, other: &Discovered) -> bool {
    (one.resource.group, one.resource.plural) == (other.resource.group, other.resource.plural)
}

fn parse(group: &str, version: &str, document: &Value) -> Vec<Discovered> {
    fn kind(resource: &Value) -> &str {
        tree::str_at(resource, &["responseKind", "kind"])
    }
    // An entry without a kind only holds subresources.
    let top_level = tree::items(document, &["resources"]).iter().filter(|r| !kind(r).is_empty());
    let read = |r: &Value| Discovered {
        resource: Resource::new(
            intern(group),
            intern(version),
            intern(tree::str_at(r, &["resource"])),
            intern(kind(r)),
            r["scope"] == "Namespaced",
        ),
        verbs: tree::items(r, &["verbs"]).iter().filter_map(Value::as_str).map(str::to_owned).collect(),
    };
    top_level.map(read).collect()
}

/// Interns a name for the life of the process. Informers need static keys, and there are few names.
fn intern(text: &str) -> &'static str {
    static NAMES: LazyLock<Mutex<HashSet<&'static str>>> = LazyLock::new(Mutex::default);
    let mut names = NAMES.lock();
    if let Some(known) = names.get(text) {
        return known;
    }
    let leaked: &'static str = Box::leak(text.to_owned().into_boxed_str());
    names.insert(leaked);
    leaked
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn resource(name: &str, kind: &str) -> Value {
        json!({"resource": name, "responseKind": {"kind": kind}, "scope": "Namespaced", "verbs": ["get", "list"]})
    }

    fn summarize(found: &[Discovered]) -> Vec<String> {
        found.iter().map(|d| format!("{} {}", d.resource.api_version(), d.resource.plural)).collect()
    }

    #[test]
    fn reads_documents() {
        let holder = resource("pods", "");
        let found = parse("apps", "v1", &json!({"resources": [resource("deployments", "Deployment"), holder]}));
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].resource, client::resource::DEPLOYMENTS);
        assert!(found[0].can(&["list"]) && !found[0].can(&["delete"]));
    }

    #[test]
    fn kinds_are_deduplicated_by_preferred_version_and_stale_versions_fail() {
        let version = |version: &str, names: &[&str]| json!({"version": version, "resources": names.iter().map(|n| resource(n, n)).collect::<Vec<_>>()});
        let stale = json!({"version": "v3", "freshness": "Stale"});
        let versions =
            [stale, version("v1", &["a"]), version("v2beta1", &["a", "b"]), version("v1alpha1", &["b", "c"])];
        let mut discovery = Discovery::default();
        discovery.read(&json!({"items": [{"metadata": {"name": "x.io"}, "versions": versions}]}));
        assert_eq!(discovery.failures["x.io/v3"], "stale GroupVersion discovery: x.io/v3");
        assert_eq!(discovery.versions["x.io"], ["v1", "v2beta1", "v1alpha1"]);
        assert_eq!(summarize(&discovery.resources), ["x.io/v1 a", "x.io/v2beta1 b", "x.io/v1alpha1 c"]);
    }

    #[test]
    fn failed_groups_keep_their_resources() {
        let known = |group: &str, names: &[&str]| {
            let list: Vec<Value> = names.iter().map(|n| resource(n, n)).collect();
            parse(group, "v1", &json!({"resources": list}))
        };
        let before = [known("silent", &["a"]), known("gone", &["b"]), known("here", &["c", "d"])].concat();
        let mut discovery = Discovery { resources: known("here", &["c"]), ..Discovery::default() };
        discovery.failures.insert("silent/v1".to_owned(), "503".to_owned());
        assert_eq!(summarize(&discovery.merged_with(&before)), ["silent/v1 a", "here/v1 c"]);
    }
}
