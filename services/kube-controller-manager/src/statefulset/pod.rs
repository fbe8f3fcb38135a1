//! Builds the pods and PVCs of a StatefulSet. Pure.

use std::collections::HashSet;

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use crate::object::Object;
use crate::pod_control;
use crate::revisions::{self, HASH_LABEL};

const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

/// Parses the ordinal from a pod name of the form `<set>-<ordinal>`.
pub(super) fn ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let plain = digits == "0" || !digits.starts_with('0');
    (plain && digits.bytes().all(|b| b.is_ascii_digit())).then(|| digits.parse().ok())?
}

/// Returns the PVC name `<template>-<pod>`.
pub(super) fn claim_name(template: &Value, pod: &str) -> String {
    format!("{}-{pod}", meta::name(template))
}

/// Builds the pod for an ordinal from a ControllerRevision.
pub(super) fn build(set: &Value, ordinal: i64, revision: &Value) -> Value {
    let name = format!("{}-{ordinal}", meta::name(set));
    let mut pod = pod_control::from_template(set, &revisions::template(revision));
    pod["metadata"]["name"] = name.as_str().into();
    meta::set_label(&mut pod, POD_NAME, &name);
    meta::set_label(&mut pod, POD_INDEX, &ordinal.to_string());
    meta::set_label(&mut pod, HASH_LABEL, meta::name(revision));
    pod["spec"]["hostname"] = name.as_str().into();
    pod["spec"]["subdomain"] = tree::str_at(set, &["spec", "serviceName"]).into();
    let claims = tree::items(set, &["spec", "volumeClaimTemplates"]);
    if !claims.is_empty() {
        // A volume claim template overrides a template volume of the same name.
        let names: HashSet<&str> = claims.iter().map(meta::name).collect();
        let kept = tree::items(&pod, &["spec", "volumes"]).iter();
        let kept = kept.filter(|v| !names.contains(tree::str_at(v, &["name"]))).cloned();
        let built = claims.iter().map(|claim| {
            json!({"name": meta::name(claim), "persistentVolumeClaim": {"claimName": claim_name(claim, &name)}})
        });
        let volumes: Vec<Value> = kept.chain(built).collect();
        pod["spec"]["volumes"] = volumes.into();
    }
    pod
}

/// Builds a pod's PVC from one of `spec.volumeClaimTemplates`.
pub(super) fn claim(set: &Value, template: &Value, pod: &str) -> Value {
    let mut claim = template.clone();
    claim["apiVersion"] = "v1".into();
    claim["kind"] = "PersistentVolumeClaim".into();
    claim["metadata"]["name"] = claim_name(template, pod).into();
    claim["metadata"]["namespace"] = meta::namespace(set).into();
    for (key, value) in tree::map_at(set, &["spec", "selector", "matchLabels"]).into_iter().flatten() {
        meta::set_label(&mut claim, key, value.as_str().unwrap_or_default());
    }
    if let Some(fields) = claim.as_object_mut() {
        fields.remove("status");
    }
    claim
}

/// Returns a PVC's owner references under the retention policy, or `None` if they are unchanged. The set owns it for
/// whenDeleted, and a condemned pod for whenScaled. Other owners are kept.
pub(super) fn claim_owners(set: &Value, claim: &Value, pod: &impl Object, scaled_down: bool) -> Option<Vec<Value>> {
    let policy = |field: &str| set["spec"]["persistentVolumeClaimRetentionPolicy"][field] == "Delete";
    let with_set = policy("whenDeleted");
    let with_scale = policy("whenScaled");
    let by_pod = with_scale && scaled_down;
    let by_set = with_set && !by_pod;
    let reference = |kind: &str, name: &str, uid: &str| {
        json!({"apiVersion": if kind == "Pod" { "v1" } else { "apps/v1" }, "kind": kind, "name": name,
               "uid": uid, "controller": kind != "Pod", "blockOwnerDeletion": kind != "Pod"})
    };
    let before = meta::owner_references(claim);
    // Match pods by name, to drop stale references to earlier incarnations.
    let ours = |r: &Value| {
        r["uid"] == meta::uid(set) || (r["kind"] == "Pod" && r["apiVersion"] == "v1" && r["name"] == pod.name())
    };
    let has = |uid: &str| before.iter().any(|r| r["uid"] == uid);
    let settled = has(set.uid()) == by_set
        && has(pod.uid()) == by_pod
        && before.iter().filter(|r| ours(r)).count() == usize::from(by_set) + usize::from(by_pod);
    if settled {
        return None;
    }
    let mut owners: Vec<Value> = before.iter().filter(|r| !ours(r)).cloned().collect();
    if by_set {
        owners.push(reference("StatefulSet", set.name(), set.uid()));
    }
    if by_pod {
        owners.push(reference("Pod", pod.name(), pod.uid()));
    }
    Some(owners)
}
