//! The classes of PersistentVolumes and their claims; upstream's `component-helpers/storage/volume`.

use apimachinery::{Map, meta, tree};
use serde_json::{Value, json};

use crate::node_affinity::NodeSelector;

/// The predecessor of `spec.storageClassName`. The annotation still overrides that field, even if the annotation is
/// empty.
pub const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
/// Annotation of claims whose binding is complete. The claim's phase becomes `Bound` in a later write.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";

/// Returns the StorageClass of a claim or volume with these annotations and this `spec.storageClassName`.
pub fn class_name<'a>(annotations: Option<&'a Map>, field: &'a str) -> &'a str {
    annotations.and_then(|annotations| annotations.get(CLASS_ANNOTATION)?.as_str()).unwrap_or(field)
}

/// Returns the StorageClass of a claim or volume, or an empty string.
pub fn class_of(object: &Value) -> &str {
    class_name(meta::annotations(object), tree::str_at(object, &["spec", "storageClassName"]))
}

/// Returns true if the claim names a class, and so does not get the default class. An empty class name that is set
/// explicitly counts as naming a class.
pub fn has_class(claim: &Value) -> bool {
    tree::has(&claim["spec"], "storageClassName") || meta::annotation(claim, CLASS_ANNOTATION).is_some()
}

/// Returns true for a StorageClass that is marked as a default; upstream's `IsDefaultAnnotation`.
pub fn is_default_class(class: &Value) -> bool {
    let keys = ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];
    keys.iter().any(|key| meta::annotation(class, key) == Some("true"))
}

/// Returns the name of the effective default class if several are marked: the newest, then the first by name
/// (upstream's `GetDefaultClass`).
pub fn newest_class<'a>(defaults: impl Iterator<Item = &'a Value>) -> Option<&'a str> {
    let preferred = defaults.min_by(|a, b| {
        let newest_first = meta::creation_timestamp(b).cmp(meta::creation_timestamp(a));
        newest_first.then_with(|| meta::name(a).cmp(meta::name(b)))
    });
    preferred.map(meta::name)
}

/// Returns the desired, current and target VolumeAttributesClass of a claim or volume. Unset ones are empty.
pub fn attributes_classes(object: &Value) -> [&str; 3] {
    [
        tree::str_at(object, &["spec", "volumeAttributesClassName"]),
        tree::str_at(object, &["status", "currentVolumeAttributesClassName"]),
        tree::str_at(object, &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"]),
    ]
}

/// Reads a volume's `spec.nodeAffinity`; `None` if every node can use the volume. Upstream's `CheckNodeAffinity` sees
/// only a node's labels, so `matchFields` is ignored, and a term with only `matchFields` matches every node.
pub fn node_affinity(affinity: &Value) -> Option<NodeSelector> {
    let required = tree::at(affinity, &["required"])?;
    let mut terms = Vec::new();
    for term in tree::items(required, &["nodeSelectorTerms"]) {
        let expressions = tree::items(term, &["matchExpressions"]);
        if expressions.is_empty() && !tree::items(term, &["matchFields"]).is_empty() {
            return None;
        }
        terms.push(json!({"matchExpressions": expressions}));
    }
    NodeSelector::read(&json!({"nodeSelectorTerms": terms}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_pinned_only_by_labels() {
        let requires = |key: &str, value: &str| json!([{"key": key, "operator": "In", "values": [value]}]);
        let labels = Map::from_iter([("zone".to_owned(), json!("a"))]);
        // Each row has a node selector term, and whether the node named "node" with these labels can use the volume.
        for (term, expected) in [
            (json!({"matchFields": requires("metadata.name", "other")}), true),
            (
                json!({"matchFields": requires("metadata.name", "other"), "matchExpressions": requires("zone", "a")}),
                true,
            ),
            (
                json!({"matchFields": requires("metadata.name", "node"), "matchExpressions": requires("zone", "b")}),
                false,
            ),
            (json!({}), false),
        ] {
            let selector = node_affinity(&json!({"required": {"nodeSelectorTerms": [term]}}));
            assert_eq!(selector.is_none_or(|selector| selector.matches("node", &labels)), expected, "{term}");
        }
    }

    #[test]
    fn the_annotation_overrides_the_field() {
        // `None` means unset. An expected `None` means that the claim gets the default class.
        for (annotation, field, expected) in [
            (None, None, None),
            (None, Some(""), Some("")),
            (Some("a"), Some("b"), Some("a")),
            (Some(""), Some("b"), Some("")),
        ] {
            let annotations = json!({CLASS_ANNOTATION: annotation});
            let claim = json!({"metadata": {"annotations": annotations}, "spec": {"storageClassName": field}});
            let class = if has_class(&claim) { Some(class_of(&claim)) } else { None };
            assert_eq!(class, expected, "{claim}");
        }
    }
}
