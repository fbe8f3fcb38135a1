//! Computes how long a pod tolerates its node's taints. Pure.

use apimachinery::tree;
use component_helpers::taints::tolerates;
use serde_json::Value;

pub fn no_execute_taints(node: &Value) -> Vec<Value> {
    let taints = tree::items(node, &["spec", "taints"]).iter();
    taints.filter(|taint| taint["effect"] == "NoExecute").cloned().collect()
}

/// Returns the seconds until eviction, or `None` if all taints are tolerated indefinitely.
pub fn min_toleration_seconds(taints: &[Value], tolerations: &[Value]) -> Option<i64> {
    // Use the first matching toleration of each taint, and the minimum over all taints.
    let of = |taint: &Value| match tolerations.iter().find(|toleration| tolerates(toleration, taint)) {
        Some(toleration) => tree::int_at(toleration, &["tolerationSeconds"]).map(|seconds| seconds.max(0)),
        None => Some(0),
    };
    taints.iter().filter_map(of).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_first_toleration_of_each_taint_counts() {
        let taint = |key: &str| json!({"key": key, "value": "v", "effect": "NoExecute"});
        let cases = [
            ("no taint", vec![], json!([]), None),
            ("not tolerated", vec![taint("a")], json!([]), Some(0)),
            ("for good", vec![taint("a")], json!([{"operator": "Exists"}]), None),
            (
                "for a while",
                vec![taint("a")],
                json!([{"key": "a", "operator": "Exists", "tolerationSeconds": 300}]),
                Some(300),
            ),
            (
                "the first of two",
                vec![taint("a")],
                json!([{"key": "a", "value": "v", "tolerationSeconds": 25}, {"operator": "Exists", "tolerationSeconds": 5}]),
                Some(25),
            ),
            (
                "the shortest of two taints",
                vec![taint("a"), taint("b")],
                json!([{"key": "a", "value": "v", "tolerationSeconds": 25}, {"operator": "Exists", "tolerationSeconds": 5}]),
                Some(5),
            ),
            ("one of two taints", vec![taint("a"), taint("b")], json!([{"key": "a", "operator": "Exists"}]), Some(0)),
            ("wrong value", vec![taint("a")], json!([{"key": "a", "value": "w"}]), Some(0)),
            ("wrong effect", vec![taint("a")], json!([{"operator": "Exists", "effect": "NoSchedule"}]), Some(0)),
            ("negative", vec![taint("a")], json!([{"operator": "Exists", "tolerationSeconds": -1}]), Some(0)),
        ];
        for (case, taints, tolerations, expected) in cases {
            assert_eq!(min_toleration_seconds(&taints, tolerations.as_array().unwrap()), expected, "{case}");
        }
    }
}
