//! Resource names, and the total requests and limits of a pod; upstream's `component-helpers/resource`.

use std::collections::BTreeMap;

use apimachinery::names::qualified_name;
use apimachinery::quantity::Quantity;
use apimachinery::tree::{at, items};
use serde_json::Value;

/// Quantities by resource name, like upstream's `ResourceList`.
pub type ResourceList = BTreeMap<String, Quantity>;

/// Parses a map of quantities. Invalid entries are skipped, since validation rejects them.
pub fn resource_list(value: Option<&Value>) -> ResourceList {
    let map = value.and_then(Value::as_object).into_iter().flatten();
    map.filter_map(|(name, v)| Some((name.clone(), quantity(v)?))).collect()
}

/// Parses a quantity from a JSON string or number.
pub fn quantity(value: &Value) -> Option<Quantity> {
    match value {
        Value::String(text) => Quantity::parse(text).ok(),
        Value::Number(n) => Quantity::parse(&n.to_string()).ok(),
        _ => None,
    }
}

/// Returns true for unprefixed names and those in the kubernetes.io domain; upstream's `IsNativeResource`.
pub fn is_native_resource(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Returns true for a name such as `example.com/gpu`, like upstream's `IsExtendedResourceName`. A ResourceQuota refers
/// to the resource as `requests.NAME`, so the name must be a valid qualified name even with that prefix.
pub fn is_extended_resource(name: &str) -> bool {
    if is_native_resource(name) || name.starts_with("requests.") {
        return false;
    }
    let validation_errors = qualified_name(&format!("requests.{name}"));
    validation_errors.is_empty()
}

/// An amount of one or several resources, in whichever representation a component uses. The default value is zero.
pub trait Amount: Default {
    fn add(&mut self, other: &Self);

    /// Takes the maximum of each resource.
    fn raise_to(&mut self, other: &Self);
}

impl Amount for i128 {
    fn add(&mut self, other: &Self) {
        *self = self.saturating_add(*other);
    }

    fn raise_to(&mut self, other: &Self) {
        *self = (*self).max(*other);
    }
}

impl Amount for ResourceList {
    fn add(&mut self, other: &Self) {
        for (name, amount) in other {
            self.entry(name.clone()).and_modify(|own| *own = own.add(*amount)).or_insert(*amount);
        }
    }

    fn raise_to(&mut self, other: &Self) {
        for (name, amount) in other {
            if self.get(name).is_none_or(|own| own < amount) {
                self.insert(name.clone(), *amount);
            }
        }
    }
}

pub struct InitContainer<A> {
    pub amount: A,
    /// True for `restartPolicy: Always`.
    pub is_sidecar: bool,
}

/// Returns the peak amount that a pod needs at any moment (KEP-753; upstream's `AggregateContainerRequests`). The peak
/// is reached either while all main containers and all sidecars run, or while one init container runs together with the
/// sidecars that were started before it.
pub fn aggregate<A: Amount>(
    init_containers: impl Iterator<Item = InitContainer<A>>,
    containers: impl Iterator<Item = A>,
) -> A {
    let mut sidecars = A::default();
    let mut init_peak = A::default();
    for InitContainer { mut amount, is_sidecar } in init_containers {
        if is_sidecar {
            sidecars.add(&amount);
        } else {
            amount.add(&sidecars);
            init_peak.raise_to(&amount);
        }
    }
    let mut total = A::default();
    for amount in containers {
        total.add(&amount);
    }
    total.add(&sidecars);
    total.raise_to(&init_peak);
    total
}

/// Applies [`aggregate`] to a PodSpec. `which` is `requests` or `limits`.
pub fn container_totals(spec: &Value, which: &str) -> ResourceList {
    let amount = |container: &Value| resource_list(at(container, &["resources", which]));
    let init = |container: &Value| InitContainer {
        amount: amount(container),
        is_sidecar: container["restartPolicy"] == "Always",
    };
    aggregate(items(spec, &["initContainers"]).iter().map(init), items(spec, &["containers"]).iter().map(amount))
}

/// Returns a Pod's effective `requests` or `limits`: pod-level values where set, else the containers' aggregate, plus
/// overhead. Mirrors upstream's `PodRequests` and `PodLimits` without `UseStatusResources`.
pub fn pod_totals(pod: &Value, which: &str) -> ResourceList {
    let spec = &pod["spec"];
    let mut total = container_totals(spec, which);
    total.extend(resource_list(at(spec, &["resources", which])));
    let mut overhead = resource_list(at(spec, &["overhead"]));
    if which != "requests" {
        // A limit that is unset or zero means unlimited, so no overhead is added to it.
        overhead.retain(|name, _| total.get(name).is_some_and(|limit| !limit.is_zero()));
    }
    total.add(&overhead);
    total
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn init_containers_count_if_they_need_more() {
        let container = |cpu: &str| json!({"resources": {"requests": {"cpu": cpu}}});
        let mut sidecar = container("100m");
        sidecar["restartPolicy"] = json!("Always");
        // Columns: the containers, the init containers, the pod's overhead, and the total CPU request.
        let table = [
            (json!([container("1"), container("500m")]), json!([]), Value::Null, "1500m"),
            (json!([container("1")]), json!([container("3")]), Value::Null, "3"),
            (json!([container("1")]), json!([sidecar, container("3")]), Value::Null, "3100m"),
            (json!([container("1")]), json!([sidecar]), json!({"cpu": "50m"}), "1150m"),
        ];
        for (containers, init, overhead, want) in table {
            let pod = json!({"spec": {"containers": containers, "initContainers": init, "overhead": overhead}});
            assert_eq!(pod_totals(&pod, "requests")["cpu"].to_string(), want);
        }
    }

    #[test]
    fn overhead_does_not_limit_an_unlimited_pod() {
        // The overhead of 2 CPUs is added only to the limit of 1 CPU.
        for (limits, expected) in [(json!({}), None), (json!({"cpu": "0"}), Some(0)), (json!({"cpu": "1"}), Some(3))] {
            let pod = json!({"spec": {"containers": [{"resources": {"limits": limits}}], "overhead": {"cpu": "2"}}});
            assert_eq!(pod_totals(&pod, "limits").get("cpu").map(Quantity::value), expected, "{limits}");
        }
    }

    #[test]
    fn extended_resources_have_a_foreign_domain() {
        for (name, is_valid) in [
            ("example.com/gpu", true),
            ("cpu", false),
            ("Example_com/gpu", false),
            ("kubernetes.io/x", false),
            ("requests.x/y", false),
            ("a.b/", false),
        ] {
            assert_eq!(is_extended_resource(name), is_valid, "{name}");
        }
    }
}
