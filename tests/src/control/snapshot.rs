//! Normalized namespace state for comparing runs, without timestamps, UIDs, addresses and random names.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use client::{Client, ListParams, Resource};
use serde_json::Value;

/// Fields that vary between runs and are ignored.
const VOLATILE: &[&str] = &[
    "uid",
    "resourceVersion",
    "creationTimestamp",
    "deletionTimestamp",
    "managedFields",
    "lastTransitionTime",
    "lastUpdateTime",
    "lastProbeTime",
    "startTime",
    "completionTime",
    "lastSuccessfulTime",
    "lastPhaseTransitionTime",
    "podIP",
    "podIPs",
    "hostIP",
    "hostIPs",
    "clusterIP",
    "clusterIPs",
    "nodeName",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "finishedAt",
    "startedAt",
    "containerID",
    "endpoints.kubernetes.io/last-change-trigger-time",
    "zone",
    "ca.crt",
];

/// Fields that depend on the number of writes.
const GENERATION_FIELDS: &[&str] = &["generation", "observedGeneration"];

/// Labels whose value is a hash, or ends in one. Upstream's controllers have other hashes than ours.
const HASHES: [&str; 3] = ["pod-template-hash", "controller-revision-hash", "controller.kubernetes.io/hash"];

/// Level of detail of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Detail {
    /// Only the resulting state.
    State,
    /// Also generations and managed fields.
    History,
}

/// Name prefix of the token volume that admission adds to a pod.
const TOKEN_VOLUME: &str = "kube-api-access-";

/// Objects by `Kind namespace/name`. Names that differ only in their random suffix are numbered.
pub type Snapshot = BTreeMap<String, Value>;

pub async fn take(
    client: &Client,
    resources: &[Resource<'static>],
    namespaces: &[&str],
    detail: Detail,
) -> Result<Snapshot> {
    let mut objects = Vec::new();
    for resource in resources {
        let list = client.list(*resource, None, &ListParams::default()).await.context(resource.plural)?;
        objects.extend(list.items.into_iter().filter(|object| {
            let name = if resource.namespaced { "namespace" } else { "name" };
            object["metadata"][name].as_str().is_some_and(|name| namespaces.contains(&name))
        }));
    }
    Ok(normalize(objects, detail))
}

/// The normal form of a set of objects.
fn normalize(objects: Vec<Value>, detail: Detail) -> Snapshot {
    let names = objects.iter().filter_map(|object| {
        let prefix = object["metadata"]["generateName"].as_str()?;
        Some((object["metadata"]["name"].as_str()?.to_owned(), format!("{prefix}*")))
    });
    let hashed = objects.iter().filter(|_| detail == Detail::History);
    let hashes = hashed.flat_map(|object| HASHES.map(|label| object["metadata"]["labels"][label].as_str()));
    let hashes: BTreeSet<&str> = hashes.flatten().map(|hash| hash.rsplit('-').next().unwrap_or(hash)).collect();
    let mut random: Vec<(String, String)> =
        names.chain(hashes.into_iter().map(|hash| (hash.to_owned(), "#".to_owned()))).collect();
    // A random name may begin with another one: db-2xyzw with the pod db-2.
    random.sort_by_key(|(name, _)| std::cmp::Reverse(name.len()));
    let mut by_name: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for mut object in objects {
        if detail == Detail::History {
            object["metadata"]["managers"] = managers(&object);
        } else {
            remove_fields(&mut object, GENERATION_FIELDS);
        }
        clean(&mut object, &random);
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
        let name = format!("{} {}/{}", text("/kind"), text("/metadata/namespace"), text("/metadata/name"));
        by_name.entry(name).or_default().push(object);
    }
    let mut snapshot = Snapshot::new();
    for (name, mut alike) in by_name {
        alike.sort_by_cached_key(Value::to_string);
        snapshot.extend(alike.into_iter().enumerate().map(|(number, object)| (format!("{name} #{number}"), object)));
    }
    snapshot
}

/// The fields of each manager, by its name, operation and subresource.
fn managers(object: &Value) -> Value {
    let entries = object["metadata"]["managedFields"].as_array().into_iter().flatten();
    let named = entries.map(|entry| {
        let text = |field: &str| entry[field].as_str().unwrap_or_default();
        let name = [text("manager"), text("operation"), text("subresource")].join(" ");
        (name.trim_end().to_owned(), entry["fieldsV1"].clone())
    });
    Value::Object(named.collect())
}

fn remove_fields(value: &mut Value, names: &[&str]) {
    match value {
        Value::Object(fields) => {
            fields.retain(|key, _| !names.contains(&key.as_str()));
            fields.values_mut().for_each(|field| remove_fields(field, names));
        }
        Value::Array(items) => items.iter_mut().for_each(|item| remove_fields(item, names)),
        _ => {}
    }
}

fn clean(value: &mut Value, random: &[(String, String)]) {
    match value {
        Value::Object(fields) => {
            fields.retain(|key, _| !VOLATILE.contains(&key.strip_prefix("f:").unwrap_or(key)));
            let all = std::mem::take(fields).into_iter().map(|(mut key, mut field)| {
                // Managed fields identify list items by their keys.
                if key.starts_with("k:{") {
                    clean_text(&mut key, random);
                }
                clean(&mut field, random);
                (key, field)
            });
            *fields = all.filter(|(key, field)| !is_emptied_annotations(key, field)).collect();
        }
        Value::Array(items) => {
            items.iter_mut().for_each(|item| clean(item, random));
            items.sort_by_cached_key(Value::to_string);
        }
        Value::String(text) => clean_text(text, random),
        _ => {}
    }
}

/// Upstream omits the trigger time of endpoints from some writes, depending on timing. An object that had no other
/// annotation must therefore equal one without annotations.
fn is_emptied_annotations(key: &str, field: &Value) -> bool {
    matches!(key, "annotations" | "f:annotations")
        && field.as_object().is_some_and(|it| it.keys().all(|key| key == "."))
}

fn clean_text(text: &mut String, random: &[(String, String)]) {
    let quoted = text.rsplit('"').nth(1).unwrap_or(text).to_owned();
    if is_uid(&quoted) {
        *text = text.replace(&quoted, "*");
    }
    if let Some(random) = quoted.strip_prefix(TOKEN_VOLUME).filter(|random| !random.is_empty()) {
        *text = text.replace(random, "");
    }
    for (name, stands_for) in random {
        if text.contains(name.as_str()) {
            *text = text.replace(name, stands_for);
        }
    }
}

/// Matches the UUID format 8-4-4-4-12.
fn is_uid(text: &str) -> bool {
    let parts: Vec<usize> = text.split('-').map(str::len).collect();
    parts == [8, 4, 4, 4, 12] && text.chars().all(|c| c == '-' || c.is_ascii_hexdigit())
}

/// Summarizes the first difference of each object.
pub fn difference(expected: &Snapshot, found: &Snapshot) -> String {
    let mut all = differences(expected, found);
    all.dedup_by(|next, first| next.0 == first.0);
    all.into_iter().map(|(object, difference)| format!("{object}{difference}")).collect::<Vec<_>>().join("\n")
}

/// Lists all differences as object name and description.
pub fn differences(expected: &Snapshot, found: &Snapshot) -> Vec<(String, String)> {
    let names: BTreeSet<&String> = expected.keys().chain(found.keys()).collect();
    let mut all = Vec::new();
    for name in names {
        let mut note = |difference: String| all.push((name.clone(), difference));
        match (expected.get(name), found.get(name)) {
            (Some(one), Some(other)) => {
                compare(one, other, String::new(), &mut |at, a, b| note(format!("{at} is {b}, not {a}")));
            }
            (Some(_), None) => note(" is missing".to_owned()),
            _ => note(" is unexpected".to_owned()),
        }
    }
    all
}

fn compare(a: &Value, b: &Value, path: String, note: &mut impl FnMut(String, &Value, &Value)) {
    match (a, b) {
        (Value::Object(x), Value::Object(y)) => {
            let keys: BTreeSet<&String> = x.keys().chain(y.keys()).collect();
            keys.into_iter().for_each(|key| compare(&a[key], &b[key], format!("{path}.{key}"), note));
        }
        (Value::Array(x), Value::Array(y)) if x.len() == y.len() => {
            x.iter().zip(y).enumerate().for_each(|(at, (x, y))| compare(x, y, format!("{path}[{at}]"), note));
        }
        _ if a != b => note(path, a, b),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pods(suffixes: [&str; 2], phases: [&str; 2]) -> Vec<Value> {
        let pod = |suffix: &str, phase: &str| {
            json!({"kind": "Pod", "metadata": {"namespace": "n", "generateName": "web-", "name": format!("web-{suffix}"),
                "uid": "1", "ownerReferences": [{"name": "web", "uid": "0b6d5a8e-7a4e-4b43-93a8-6a3f0c0d1e2f"}]},
                "status": {"phase": phase}})
        };
        vec![pod(suffixes[0], phases[0]), pod(suffixes[1], phases[1])]
    }

    #[test]
    fn ignores_whether_a_volatile_annotation_is_present() {
        let endpoints = |annotation: Option<&str>| {
            let mut metadata = json!({"name": "web", "managedFields": [{"fieldsV1": {"f:metadata": {}}}]});
            if let Some(name) = annotation {
                metadata["annotations"] = json!({name: "now"});
                metadata["managedFields"][0]["fieldsV1"]["f:metadata"]["f:annotations"] =
                    json!({".": {}, format!("f:{name}"): {}});
            }
            normalize(vec![json!({"kind": "Endpoints", "metadata": metadata})], Detail::History)
        };
        assert_eq!(endpoints(Some("endpoints.kubernetes.io/last-change-trigger-time")), endpoints(None));
        assert_ne!(endpoints(Some("example.com/other")), endpoints(None));
    }

    #[test]
    fn ignores_random_names_and_uids_but_not_state() {
        let normalize = |pods| normalize(pods, Detail::State);
        let one = normalize(pods(["a", "b"], ["Running", "Pending"]));
        assert_eq!(one, normalize(pods(["x", "c"], ["Pending", "Running"])));
        let other = normalize(pods(["a", "b"], ["Running", "Running"]));
        assert_eq!(difference(&one, &other), "Pod n/web-* #0.status.phase is \"Running\", not \"Pending\"");
        let fewer = normalize(pods(["a", "b"], ["Running", "Pending"]).split_off(1));
        assert!(difference(&one, &fewer).contains("Pod n/web-* #1 is missing"));
    }
}
