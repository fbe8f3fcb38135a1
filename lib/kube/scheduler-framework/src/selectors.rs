//! Parses the node affinity and the label selectors in a pod's spec for the scheduler's plugins.

use apimachinery::selector::LabelSelector;
use apimachinery::tree;
use component_helpers::node_affinity::{NodeSelectorTerm, RequiredNodeAffinity};
use serde_json::{Value, json};

use crate::objects::{Labels, PodSpec};

pub fn label<'a>(labels: &'a Labels, key: &str) -> Option<&'a str> {
    labels.get(key)?.as_str()
}

pub fn read_required_node_affinity(spec: &PodSpec) -> RequiredNodeAffinity {
    RequiredNodeAffinity::read(&spec.node_selector, &spec.affinity["nodeAffinity"])
}

/// Parses the preferred node affinity into terms with their weights.
pub fn read_preferred_node_affinity(spec: &PodSpec) -> Vec<(i64, NodeSelectorTerm)> {
    let preferred =
        tree::items(&spec.affinity, &["nodeAffinity", "preferredDuringSchedulingIgnoredDuringExecution"]).iter();
    preferred.map(|p| (tree::int_at(p, &["weight"]).unwrap_or(0), NodeSelectorTerm::read(&p["preference"]))).collect()
}

/// Parses a label selector together with matchLabelKeys and mismatchLabelKeys, whose values come from the pod's own
/// labels. An invalid selector selects nothing.
pub fn selector_with(
    selector: &Value,
    match_label_keys: &[Value],
    mismatch_label_keys: &[Value],
    own_labels: &Labels,
) -> LabelSelector {
    let mut selector = selector.clone();
    let mut expressions = tree::items(&selector, &["matchExpressions"]).to_vec();
    for (keys, operator) in [(match_label_keys, "In"), (mismatch_label_keys, "NotIn")] {
        for key in keys.iter().filter_map(Value::as_str) {
            if let Some(value) = label(own_labels, key) {
                expressions.push(json!({"key": key, "operator": operator, "values": [value]}));
            }
        }
    }
    if !expressions.is_empty() {
        selector["matchExpressions"] = expressions.into();
    }
    LabelSelector::from_object(&selector).unwrap_or_else(|_| LabelSelector::nothing())
}

/// Formats a selector as an identifier that is equal for equal selectors.
pub fn selector_id(selector: &LabelSelector) -> String {
    // A selector that matches nothing and one that matches everything both print as the empty string, so tell them
    // apart.
    if selector.requirements().is_none() { "nothing".to_owned() } else { format!("({selector})") }
}
