//! Builds a DaemonSet's pods, with their node affinity and default tolerations. Pure.

use apimachinery::{meta, tree};
use serde_json::{Value, json};

use crate::pod_control;
use crate::pods::REQUIRED_AFFINITY;
use crate::revisions::HASH_LABEL;

const GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";
const GENERATION_LABEL: &str = "pod-template-generation";

/// Returns the template's tolerations plus those that all daemon pods get.
pub(super) fn tolerations(spec: &Value) -> Vec<Value> {
    let mut all = tree::items(spec, &["tolerations"]).to_vec();
    let mut always = vec![
        ("not-ready", "NoExecute"),
        ("unreachable", "NoExecute"),
        ("disk-pressure", "NoSchedule"),
        ("memory-pressure", "NoSchedule"),
        ("pid-pressure", "NoSchedule"),
        ("unschedulable", "NoSchedule"),
    ];
    if spec["hostNetwork"] == true {
        always.push(("network-unavailable", "NoSchedule"));
    }
    for (name, effect) in always {
        set(&mut all, &json!({"key": format!("node.kubernetes.io/{name}"), "operator": "Exists", "effect": effect}));
    }
    all
}

/// Adds a toleration, or replaces those that differ from it only in tolerationSeconds.
fn set(all: &mut Vec<Value>, toleration: &Value) {
    let identity = |t: &Value| ["key", "operator", "value", "effect"].map(|field| tree::str_at(t, &[field]).to_owned());
    let mut found = false;
    for old in all.iter_mut().filter(|old| identity(old) == identity(toleration)) {
        old.clone_from(toleration);
        found = true;
    }
    if !found {
        all.push(toleration.clone());
    }
}

/// Builds the pod for a node, labeled with the revision hash.
pub(super) fn build(set: &Value, node: &str, hash: &str) -> Value {
    let mut pod = pod_control::from_template(set, &set["spec"]["template"]);
    meta::set_label(&mut pod, HASH_LABEL, hash);
    if let Some(generation) = meta::annotation(set, GENERATION_ANNOTATION) {
        meta::set_label(&mut pod, GENERATION_LABEL, generation);
    }
    let spec = &mut pod["spec"];
    let by_name = json!({"key": "metadata.name", "operator": "In", "values": [node]});
    // The template's required affinity has already been checked. Replace it to pin the pod to the node.
    spec["affinity"]["nodeAffinity"][REQUIRED_AFFINITY] = json!({"nodeSelectorTerms": [{"matchFields": [by_name]}]});
    spec["tolerations"] = tolerations(spec).into();
    pod
}
