//! Realistic manifests. Each field in `manifests.yaml` is omitted, null and empty in turn; `quirks.yaml` has quirky
//! manifests that are sent unchanged.

use anyhow::{Context as _, Result};
use apimachinery::yaml;
use fuzzing::Random;
use http::Method;
use serde_json::{Value, json};

use super::cases::{self, Case};
use super::{Differences, ServerPair};
use crate::api::golden;
use crate::api::session::Session;
use crate::runner::options;

const SEED: u64 = 20;
/// One in this many cases runs, unless `--thorough` is set.
const SAMPLE: usize = 12;
const JSON: &str = "application/json";
/// The ways to update an existing object.
const UPDATES: [(&str, Method, &str, &str); 4] = [
    ("replace", Method::PUT, JSON, ""),
    ("patch", Method::PATCH, "application/strategic-merge-patch+json", ""),
    ("merge", Method::PATCH, "application/merge-patch+json", ""),
    ("apply", Method::PATCH, "application/apply-patch+yaml", "fieldManager=twin&force=true"),
];

/// Sends every manifest and golden object with each field removed in turn.
pub async fn without_each_field(both: &mut ServerPair, found: &mut Differences) -> Result<()> {
    let mut random = Random(options().seed.unwrap_or(SEED));
    let mut objects = Vec::new();
    for object in read(include_str!("manifests.yaml"))? {
        let at = collection(both.ours(), &object).await?;
        // Reviews are not persisted.
        if object["metadata"]["name"].is_string() {
            both.create(&at, &object).await?;
        }
        objects.push((at, object));
    }
    for (at, object) in objects.into_iter().chain(golden::persisted_objects()?) {
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        for Case { path, object } in cases::without_each_field(&object) {
            // The release compared with completes pod-level resources by older rules.
            let is_pod_level = at.ends_with("/pods") && path.starts_with("spec.resources");
            let tried = (options().thorough || random.below(SAMPLE) == 0) && !is_pod_level;
            // The schemas of custom resources are not interpreted yet, so there is nothing to compare.
            if tried && path != "metadata.name" && !path.starts_with("spec.versions[].schema") {
                send_variant(both, found, (&at, name), &path, object).await?;
            }
        }
    }
    Ok(())
}

/// Sends a variant both as a new object and as an update of the existing one.
async fn send_variant(
    both: &mut ServerPair,
    found: &mut Differences,
    (at, name): (&str, &str),
    path: &str,
    mut object: Value,
) -> Result<()> {
    let resource = at.rsplit('/').next().unwrap_or_default();
    for (update_name, method, media, query) in UPDATES.into_iter().filter(|_| !name.is_empty()) {
        let outcome = both.send(method, &format!("{at}/{name}?dryRun=All&{query}"), media, &object).await?;
        found.note(format!("{resource} {update_name} {path}"), outcome);
    }
    // The names of these objects must match their content.
    if !name.is_empty() && object["metadata"].is_object() && !name.contains(".example.com") {
        object["metadata"]["name"] = format!("{name}-too").into();
    }
    let outcome = both.send(Method::POST, &format!("{at}?dryRun=All"), JSON, &object).await?;
    found.note(format!("{resource} create {path}"), outcome);
    Ok(())
}

/// Creates the manifests unchanged, then resends them with each update method.
pub async fn quirky_manifests(both: &mut ServerPair, found: &mut Differences) -> Result<()> {
    for object in read(include_str!("quirks.yaml"))? {
        let at = collection(both.ours(), &object).await?;
        let resource = at.rsplit('/').next().unwrap_or_default();
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        found.note(format!("{resource} create {name}"), both.send(Method::POST, &at, JSON, &object).await?);
        for (update_name, method, media, query) in UPDATES {
            let outcome = both.send(method, &format!("{at}/{name}?{query}"), media, &object).await?;
            found.note(format!("{resource} {update_name} {name}"), outcome);
        }
    }
    Ok(())
}

fn read(text: &str) -> Result<Vec<Value>> {
    let documents = text.split("\n---").map(|part| yaml::document(part).map(|document| document.tree));
    let objects: Result<Vec<Value>, _> = documents.filter(|tree| !matches!(tree, Ok(Value::Null))).collect();
    objects.map_err(|error| anyhow::anyhow!("{error:?}"))
}

/// Returns the collection path for an object's kind.
async fn collection(session: &mut Session, object: &Value) -> Result<String> {
    let version = object["apiVersion"].as_str().unwrap_or_default();
    let root = if version.contains('/') { format!("/apis/{version}") } else { format!("/api/{version}") };
    let known = session.get(&root).await?.json();
    let is_meant = |resource: &&Value| {
        resource["kind"] == object["kind"] && resource["name"].as_str().is_some_and(|name| !name.contains('/'))
    };
    let resource = known["resources"].as_array().into_iter().flatten().find(is_meant);
    let resource = resource.with_context(|| format!("no resource for {} in {version}", object["kind"]))?;
    let below = if resource["namespaced"] == json!(true) { "/namespaces/default" } else { "" };
    Ok(format!("{root}{below}/{}", resource["name"].as_str().unwrap_or_default()))
}
