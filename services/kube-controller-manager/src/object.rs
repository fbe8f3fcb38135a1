//! What objects of all kinds have, and helpers for annotations, lists of conditions and selectors.

use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use apimachinery::{meta, tree};
use controller::CachedObject;
use serde_json::Value;

/// An object as a tree, or as a struct such as [`crate::pods::Pod`].
pub trait Object: Send + Sync + Sized {
    fn read(cached: &CachedObject) -> Arc<Self>;
    fn from_tree(tree: Value) -> Self;
    fn namespace(&self) -> &str;
    fn name(&self) -> &str;
    fn uid(&self) -> &str;
    /// Returns the UID of the owner that controls it.
    fn controller(&self) -> Option<&str>;
    fn is_terminating(&self) -> bool;
    fn is_selected_by(&self, selector: &LabelSelector) -> bool;
}

impl Object for Value {
    fn read(cached: &CachedObject) -> Arc<Self> {
        cached.object()
    }

    fn from_tree(tree: Value) -> Self {
        tree
    }

    fn namespace(&self) -> &str {
        meta::namespace(self)
    }

    fn name(&self) -> &str {
        meta::name(self)
    }

    fn uid(&self) -> &str {
        meta::uid(self)
    }

    fn controller(&self) -> Option<&str> {
        meta::controller_of(self).map(|reference| tree::str_at(reference, &["uid"]))
    }

    fn is_terminating(&self) -> bool {
        meta::deletion_timestamp(self).is_some()
    }

    fn is_selected_by(&self, selector: &LabelSelector) -> bool {
        selector.matches(meta::labels(self))
    }
}

/// Removes an annotation, if the object has it.
pub fn remove_annotation(object: &mut Value, name: &str) {
    if let Some(annotations) = object.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(name);
    }
}

/// Adds or updates a condition. lastTransitionTime changes only with the status. Returns whether anything changed.
pub fn set_condition(conditions: &mut Vec<Value>, mut new: Value, now: &str) -> bool {
    let kind = new["type"].clone();
    let Some(old) = conditions.iter_mut().find(|c| c["type"] == kind) else {
        new["lastTransitionTime"] = now.into();
        conditions.push(new);
        return true;
    };
    if old["status"] == new["status"] && old["reason"] == new["reason"] && old["message"] == new["message"] {
        return false;
    }
    new["lastTransitionTime"] =
        if old["status"] == new["status"] { old["lastTransitionTime"].take() } else { now.into() };
    *old = new;
    true
}

/// Finds a condition by its type.
pub fn find_condition<'a>(conditions: &'a [Value], kind: &str) -> Option<&'a Value> {
    conditions.iter().find(|c| c["type"] == kind)
}

/// Formats a LabelSelector as Go prints it in upstream's messages.
pub fn selector_go_string(selector: &Value) -> String {
    if selector.is_null() {
        return "nil".to_owned();
    }
    let labels = tree::map_at(selector, &["matchLabels"]).into_iter().flatten();
    let labels: String = labels.map(|(key, value)| format!("{key}: {},", value.as_str().unwrap_or_default())).collect();
    let requirement = |each: &Value| {
        let values: Vec<&str> = tree::items(each, &["values"]).iter().filter_map(Value::as_str).collect();
        let key = tree::str_at(each, &["key"]);
        let operator = tree::str_at(each, &["operator"]);
        format!("LabelSelectorRequirement{{Key:{key},Operator:{operator},Values:[{}],}},", values.join(" "))
    };
    let requirements: String = tree::items(selector, &["matchExpressions"]).iter().map(requirement).collect();
    format!(
        "&LabelSelector{{MatchLabels:map[string]string{{{labels}}},MatchExpressions:[]LabelSelectorRequirement{{{requirements}}},}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn selectors_are_shown_as_go_prints_them() {
        let table = [
            (Value::Null, "nil"),
            (
                json!({"matchLabels": {"a": "b"}}),
                "&LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement{},}",
            ),
            (
                json!({"matchExpressions": [{"key": "k", "operator": "In", "values": ["a", "b"]}]}),
                "&LabelSelector{MatchLabels:map[string]string{},MatchExpressions:[]LabelSelectorRequirement{\
                 LabelSelectorRequirement{Key:k,Operator:In,Values:[a b],},},}",
            ),
        ];
        for (selector, want) in table {
            assert_eq!(selector_go_string(&selector), want);
        }
    }
}
