//! Selects terminated pods for deletion and detects out-of-service nodes. Pure.

use std::cmp::Reverse;
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::Value;

use crate::pods;

/// Tells whether the node is not ready and has the out-of-service taint.
pub fn is_out_of_service(node: &Value) -> bool {
    let mut taints = tree::items(node, &["spec", "taints"]).iter();
    !meta::is_condition_true(node, "Ready") && taints.any(|taint| taint["key"] == "node.kubernetes.io/out-of-service")
}

/// Returns the terminated pods beyond `limit`: evicted ones first, then the oldest. A limit of 0 keeps all.
pub fn surplus(all: impl IntoIterator<Item = Arc<Value>>, limit: usize) -> Vec<Arc<Value>> {
    if limit == 0 {
        return Vec::new();
    }
    let mut finished: Vec<Arc<Value>> =
        all.into_iter().filter(|pod| pods::is_finished(pod) && !pods::is_terminating(pod)).collect();
    let is_evicted = |pod: &Value| pod["status"]["phase"] == "Failed" && pod["status"]["reason"] == "Evicted";
    let order = |pod: &Arc<Value>| {
        (Reverse(is_evicted(pod)), meta::creation_timestamp(pod).to_owned(), meta::name(pod).to_owned())
    };
    finished.sort_by_cached_key(order);
    finished.truncate(finished.len().saturating_sub(limit));
    finished
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn deletes_evicted_pods_first_then_oldest() {
        let pod = |name: &str, phase: &str, reason: &str| {
            let status = json!({"phase": phase, "reason": reason});
            Arc::new(json!({"metadata": {"name": name, "creationTimestamp": name}, "status": status}))
        };
        let pods = [
            pod("3", "Failed", ""),
            pod("1", "Succeeded", ""),
            pod("0", "Running", ""),
            pod("2", "Failed", ""),
            pod("4", "Failed", "Evicted"),
        ];
        let names = |limit| {
            let surplus = surplus(pods.clone(), limit);
            surplus.iter().map(|p| meta::name(p).to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(names(1), ["4", "1", "2"]);
        assert_eq!(names(3), ["4"]);
        assert!(names(0).is_empty(), "a threshold of 0 deletes nothing");
    }

    #[test]
    fn out_of_service_requires_not_ready_and_taint() {
        let node = |ready: &str, key: &str| {
            json!({"spec": {"taints": [{"key": format!("node.kubernetes.io/{key}"), "effect": "NoExecute"}]},
                   "status": {"conditions": [{"type": "Ready", "status": ready}]}})
        };
        for (ready, key, expected) in [
            ("Unknown", "out-of-service", true),
            ("False", "out-of-service", true),
            ("True", "out-of-service", false),
            ("Unknown", "unreachable", false),
        ] {
            assert_eq!(is_out_of_service(&node(ready, key)), expected, "{ready} {key}");
        }
    }
}
