//! Helpers for annotations, lists of conditions and selectors.

use apimachinery::tree;
use serde_json::Value;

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
