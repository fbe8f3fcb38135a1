//! Node predicates: taints and tolerations, node selectors and node affinity.

use apimachinery::meta;
use apimachinery::selector::{Operator, Requirement};
use apimachinery::{Map, tree};
use serde_json::{Value, json};

pub fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let (key, effect) = (tree::str_at(toleration, &["key"]), tree::str_at(toleration, &["effect"]));
    if !effect.is_empty() && effect != tree::str_at(taint, &["effect"]) {
        return false;
    }
    if !key.is_empty() && key != tree::str_at(taint, &["key"]) {
        return false;
    }
    match tree::str_at(toleration, &["operator"]) {
        "Exists" => true,
        _ => !key.is_empty() && tree::str_at(toleration, &["value"]) == tree::str_at(taint, &["value"]),
    }
}

/// Tells whether the node has an untolerated taint with one of these effects.
pub fn has_untolerated_taint(node: &Value, tolerations: &[Value], effects: &[&str]) -> bool {
    let taints = tree::items(node, &["spec", "taints"]).iter();
    let mut relevant = taints.filter(|t| effects.contains(&tree::str_at(t, &["effect"])));
    relevant.any(|taint| !tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

/// Tells whether the node matches a pod's nodeSelector and required node affinity.
pub fn matches_node_affinity(pod_spec: &Value, node: &Value) -> bool {
    let labels = meta::labels(node);
    let node_selector = tree::map_at(pod_spec, &["nodeSelector"]).into_iter().flatten();
    let mut node_selector = node_selector.map(|(key, value)| labels.is_some_and(|l| l.get(key) == Some(value)));
    if !node_selector.all(|found| found) {
        return false;
    }
    match tree::at(pod_spec, &["affinity", "nodeAffinity", "requiredDuringSchedulingIgnoredDuringExecution"]) {
        None => true,
        Some(selector) => tree::items(selector, &["nodeSelectorTerms"]).iter().any(|term| term_matches(term, node)),
    }
}

/// Tells whether all requirements of a term match. An empty or invalid term matches nothing.
fn term_matches(term: &Value, node: &Value) -> bool {
    let fields: Map = [("metadata.name".to_owned(), json!(meta::name(node)))].into_iter().collect();
    let (labels, names) = (tree::items(term, &["matchExpressions"]), tree::items(term, &["matchFields"]));
    if labels.is_empty() && names.is_empty() {
        return false;
    }
    labels.iter().all(|e| holds(e, meta::labels(node))) && names.iter().all(|e| holds(e, Some(&fields)))
}

fn holds(expression: &Value, labels: Option<&Map>) -> bool {
    let operator = match tree::str_at(expression, &["operator"]) {
        "In" => Operator::In,
        "NotIn" => Operator::NotIn,
        "Exists" => Operator::Exists,
        "DoesNotExist" => Operator::DoesNotExist,
        "Gt" => Operator::GreaterThan,
        "Lt" => Operator::LessThan,
        _ => return false,
    };
    let values = tree::items(expression, &["values"]).iter().filter_map(Value::as_str).map(str::to_owned).collect();
    Requirement::new(tree::str_at(expression, &["key"]), operator, values).is_ok_and(|r| r.matches(labels))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_and_affinity() {
        let node = json!({"metadata": {"name": "a", "labels": {"zone": "x", "cores": "8"}}});
        let affinity = |term: Value| {
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
                {"nodeSelectorTerms": [term]}}}})
        };
        let label = |key: &str, operator: &str, values: Value| {
            affinity(json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]}))
        };
        let cases = [
            ("nothing asked", json!({}), true),
            ("selector", json!({"nodeSelector": {"zone": "x"}}), true),
            ("other selector", json!({"nodeSelector": {"zone": "y"}}), false),
            ("in", label("zone", "In", json!(["x", "y"])), true),
            ("not in", label("zone", "NotIn", json!(["x"])), false),
            ("greater", label("cores", "Gt", json!(["4"])), true),
            ("less", label("cores", "Lt", json!(["4"])), false),
            ("absent", label("gpu", "DoesNotExist", json!([])), true),
            ("empty term", affinity(json!({})), false),
            (
                "name",
                affinity(json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a"]}]})),
                true,
            ),
            (
                "other name",
                affinity(json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["b"]}]})),
                false,
            ),
        ];
        for (case, spec, expected) in cases {
            assert_eq!(matches_node_affinity(&spec, &node), expected, "{case}");
        }
    }
}
