//! Computes until when a claim tolerates the taints of its devices. Pure.

use std::sync::Arc;

use apimachinery::tree;
use component_helpers::devices::is_selected;
use component_helpers::taints::tolerates;
use jiff::Timestamp;
use serde_json::Value;

use crate::clock;
use crate::devices::results;

fn no_execute_taints(device: &Value) -> impl Iterator<Item = &Value> {
    tree::items(device, &["taints"]).iter().filter(|taint| taint["effect"] == "NoExecute")
}

/// Tells whether a device of the slice has a NoExecute taint.
pub fn is_evicting(slice: &Value) -> bool {
    tree::items(slice, &["spec", "devices"]).iter().flat_map(no_execute_taints).next().is_some()
}

fn is_from_pool(result: &Value, slice: &Value) -> bool {
    result["pool"] == slice["spec"]["pool"]["name"] && result["driver"] == slice["spec"]["driver"]
}

/// Lists the entries of `status.reservedFor` that are pods.
pub fn consumers(claim: &Value) -> impl Iterator<Item = &Value> {
    tree::items(claim, &["status", "reservedFor"]).iter().filter(|consumer| consumer["resource"] == "pods")
}

/// Finds an allocated device in the newest generation of its pool, which need not be complete.
fn device<'a>(result: &Value, slices: &'a [Arc<Value>]) -> Option<&'a Value> {
    let generation = |slice: &Value| tree::int_at(slice, &["spec", "pool", "generation"]).unwrap_or(0);
    let pool: Vec<&Value> = slices.iter().map(AsRef::as_ref).filter(|slice| is_from_pool(result, slice)).collect();
    let newest = pool.iter().map(|slice| generation(slice)).max()?;
    let current = pool.into_iter().filter(|slice| generation(slice) == newest);
    current.flat_map(|slice| tree::items(slice, &["spec", "devices"])).find(|device| device["name"] == result["device"])
}

/// Returns the end of the shortest matching toleration, or `None` if one of them has no end.
fn tolerated_until(taint: &Value, tolerations: &[Value], now: Timestamp) -> Option<Timestamp> {
    let matching = tolerations.iter().filter(|toleration| tolerates(toleration, taint));
    let seconds: Vec<i64> = matching.map(|t| tree::int_at(t, &["tolerationSeconds"])).collect::<Option<_>>()?;
    let added = clock::parse(tree::str_at(taint, &["timeAdded"])).unwrap_or(now);
    Some(clock::plus(added, seconds.into_iter().min().unwrap_or(0).max(0)))
}

/// Tells whether a DeviceTaintRule selects an allocated device, which need not be published any more.
pub fn selects(rule: &Value, result: &Value) -> bool {
    let device = ["driver", "pool", "device"].map(|field| tree::str_at(result, &[field]));
    is_selected(&rule["spec"]["deviceSelector"], device)
}

pub fn is_evicting_rule(rule: &Value) -> bool {
    rule["spec"]["taint"]["effect"] == "NoExecute"
}

/// Returns the time at which a DeviceTaintRule evicts the claim's pods if its effect is NoExecute.
pub fn eviction_time_by_rule(claim: &Value, rule: &Value, now: Timestamp) -> Option<Timestamp> {
    let of_result = |result: &Value| {
        let mut taint = rule["spec"]["taint"].as_object()?.clone();
        taint.insert("effect".into(), "NoExecute".into());
        tolerated_until(&taint.into(), tree::items(result, &["tolerations"]), now)
    };
    results(claim).iter().filter(|result| selects(rule, result)).filter_map(of_result).min()
}

/// Returns the time at which the taints in slices evict the claim's pods, if ever.
pub fn eviction_time(claim: &Value, slices: &[Arc<Value>], now: Timestamp) -> Option<Timestamp> {
    let of_result = |result: &Value| {
        let tolerations = tree::items(result, &["tolerations"]);
        no_execute_taints(device(result, slices)?).filter_map(|taint| tolerated_until(taint, tolerations, now)).min()
    };
    results(claim).iter().filter_map(of_result).min()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn slice(pool: &str, generation: i64, taints: &Value) -> Arc<Value> {
        let devices = json!([{"name": "other", "taints": [taint("x", "NoExecute")]}, {"name": "d0", "taints": taints}]);
        Arc::new(json!({"spec": {"driver": "d", "pool": {"name": pool, "generation": generation}, "devices": devices}}))
    }

    fn taint(key: &str, effect: &str) -> Value {
        json!({"key": key, "effect": effect, "timeAdded": "1970-01-01T00:01:40Z"})
    }

    fn due(slices: &[Arc<Value>], tolerations: &Value) -> Option<i64> {
        let result = json!({"driver": "d", "pool": "p", "device": "d0", "tolerations": tolerations});
        let claim = json!({"status": {"allocation": {"devices": {"results": [result]}}}});
        eviction_time(&claim, slices, Timestamp::UNIX_EPOCH).map(Timestamp::as_second)
    }

    #[test]
    fn tolerations_count_from_the_time_of_the_taint() {
        let bears =
            |key: &str, seconds: Option<i64>| json!({"key": key, "operator": "Exists", "tolerationSeconds": seconds});
        let a = taint("a", "NoExecute");
        let b = taint("b", "NoExecute");
        for (case, taints, tolerations, expected) in [
            ("no taint", json!([]), json!([]), None),
            ("other effects", json!([taint("a", "NoSchedule"), taint("b", "None")]), json!([]), None),
            ("not tolerated", json!([a]), json!([bears("b", None)]), Some(100)),
            ("wrong effect", json!([a]), json!([{"operator": "Exists", "effect": "NoSchedule"}]), Some(100)),
            ("every effect", json!([a]), json!([{"operator": "Exists"}]), None),
            ("for a while", json!([a]), json!([bears("a", Some(30))]), Some(130)),
            ("the shorter of two", json!([a]), json!([bears("a", Some(30)), bears("", Some(5))]), Some(105)),
            ("one has no end", json!([a]), json!([bears("a", Some(30)), bears("", None)]), None),
            ("negative", json!([a]), json!([bears("a", Some(-7))]), Some(100)),
            ("one of two taints", json!([a, b]), json!([bears("a", None), bears("b", Some(9))]), Some(109)),
        ] {
            assert_eq!(due(&[slice("p", 1, &taints)], &tolerations), expected, "{case}");
        }
    }

    #[test]
    fn only_the_newest_generation_of_the_pool_counts() {
        let tainted = json!([taint("a", "NoExecute")]);
        let clean = json!([]);
        assert_eq!(due(&[slice("p", 1, &tainted), slice("p", 2, &clean)], &clean), None);
        assert_eq!(due(&[slice("p", 1, &clean), slice("p", 2, &tainted), slice("q", 3, &clean)], &clean), Some(100));
        assert_eq!(due(&[slice("q", 1, &tainted)], &clean), None);
    }
}
