//! Total requests and limits of a pod, as counted by quotas and LimitRanges.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use serde_json::Value;

use super::tree::{at, items, map_at, str_at};

/// Quantities by resource name, like upstream's `ResourceList`.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Parses a map of quantities. Invalid entries are skipped, since validation rejects them.
pub fn resource_list(v: Option<&Value>) -> ResourceList {
    let map = v.and_then(Value::as_object).into_iter().flatten();
    map.filter_map(|(name, v)| Some((name.clone(), quantity(v)?))).collect()
}

/// Parses a quantity from a JSON string or number.
pub fn quantity(v: &Value) -> Option<Quantity> {
    match v {
        Value::String(text) => Quantity::parse(text).ok(),
        Value::Number(n) => Quantity::parse(&n.to_string()).ok(),
        _ => None,
    }
}

fn add(sum: &mut ResourceList, more: &ResourceList) {
    for (name, amount) in more {
        let old = sum.remove(name);
        sum.insert(name.clone(), old.map_or(*amount, |o| o.add(*amount)));
    }
}

fn raise(sum: &mut ResourceList, other: &ResourceList) {
    for (name, amount) in other {
        if sum.get(name).is_none_or(|have| have.milli() < amount.milli()) {
            sum.insert(name.clone(), *amount);
        }
    }
}

/// Aggregates the containers' `requests` or `limits`: the larger of all containers plus sidecars, and of any init
/// container plus the sidecars started before it.
pub fn container_totals(spec: &Value, which: &str) -> ResourceList {
    let of = |c: &Value| resource_list(at(c, &["resources", which]));
    let mut sum = ResourceList::new();
    for c in items(spec, &["containers"]) {
        add(&mut sum, &of(c));
    }
    let (mut sidecars, mut peak) = (ResourceList::new(), ResourceList::new());
    for c in items(spec, &["initContainers"]) {
        if str_at(c, &["restartPolicy"]) == "Always" {
            add(&mut sum, &of(c));
            add(&mut sidecars, &of(c));
            raise(&mut peak, &sidecars);
        } else {
            let mut now = sidecars.clone();
            add(&mut now, &of(c));
            raise(&mut peak, &now);
        }
    }
    raise(&mut sum, &peak);
    sum
}

/// Returns the pod's effective `requests` or `limits`: pod-level values where set, else the containers' aggregate, plus
/// overhead.
pub fn pod_totals(pod: &Value, which: &str) -> ResourceList {
    let spec = at(pod, &["spec"]).unwrap_or(&Value::Null);
    let mut sum = container_totals(spec, which);
    for (name, amount) in resource_list(at(spec, &["resources", which])) {
        sum.insert(name, amount);
    }
    if map_at(spec, &["overhead"]).is_some() {
        let overhead = resource_list(at(spec, &["overhead"]));
        // An unset limit means unlimited, so no overhead is added to it.
        let counted = overhead.into_iter().filter(|(name, _)| which == "requests" || sum.contains_key(name)).collect();
        add(&mut sum, &counted);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn init_containers_count_if_they_need_more() {
        let c = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = c("100m");
        sidecar["restartPolicy"] = json!("Always");
        let table = [
            (json!([c("1"), c("500m")]), json!([]), Value::Null, "1500m"),
            (json!([c("1")]), json!([c("3")]), Value::Null, "3"),
            (json!([c("1")]), json!([sidecar, c("3")]), Value::Null, "3100m"),
            (json!([c("1")]), json!([sidecar]), json!({"cpu": "50m"}), "1150m"),
        ];
        for (containers, init, overhead, want) in table {
            let pod = json!({"spec": {"containers": containers, "initContainers": init, "overhead": overhead}});
            assert_eq!(pod_totals(&pod, "requests")["cpu"].to_string(), want);
        }
    }
}
