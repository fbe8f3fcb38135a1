//! Decides whether an object matches the scopes of a ResourceQuota, like upstream's `podMatchesScopeFunc` and
//! `pvcMatchesScopeFunc`.

use apimachinery::tree::{at, int_at, items, str_at};
use serde_json::Value;

use crate::qos::QosClass;
use crate::storage::attributes_classes;

/// Returns true if the object matches all scopes of the quota. Scopes apply only to pods and claims.
pub fn in_scope(quota: &Value, group: &str, plural: &str, object: &Value) -> bool {
    // A resource outside the core API group gets an empty name, which matches no scope.
    let core_resource = if group.is_empty() { plural } else { "" };
    let mut scopes = items(quota, &["spec", "scopes"]).iter().filter_map(Value::as_str);
    let matches_expression = |expression: &Value| {
        let scope = str_at(expression, &["scopeName"]);
        let operator = str_at(expression, &["operator"]);
        matches_scope(core_resource, object, scope, operator, items(expression, &["values"]))
    };
    scopes.all(|scope| matches_scope(core_resource, object, scope, "Exists", &[]))
        && items(quota, &["spec", "scopeSelector", "matchExpressions"]).iter().all(matches_expression)
}

fn matches_scope(resource: &str, object: &Value, scope: &str, operator: &str, values: &[Value]) -> bool {
    let has_deadline = int_at(object, &["spec", "activeDeadlineSeconds"]).is_some_and(|seconds| seconds >= 0);
    let best_effort = || QosClass::of(object) == QosClass::BestEffort;
    match (resource, scope) {
        ("pods", "Terminating") => has_deadline,
        ("pods", "NotTerminating") => !has_deadline,
        ("pods", "BestEffort") => best_effort(),
        ("pods", "NotBestEffort") => !best_effort(),
        ("pods", "PriorityClass") => {
            matches_requirement(&[str_at(object, &["spec", "priorityClassName"])], operator, values)
        }
        ("pods", "CrossNamespacePodAffinity") => has_cross_namespace_affinity(object),
        ("persistentvolumeclaims", "VolumeAttributesClass") => {
            matches_requirement(&attributes_classes(object), operator, values)
        }
        _ => false,
    }
}

/// Evaluates a scope selector requirement against an object's class names. An empty name means "not set".
fn matches_requirement(names: &[&str], operator: &str, values: &[Value]) -> bool {
    let mut names = names.iter().filter(|name| !name.is_empty()).peekable();
    let is_among = |name: &&str| values.iter().any(|value| value == *name);
    match operator {
        "In" => names.any(is_among),
        "NotIn" => names.peek().is_none() || names.any(|name| !is_among(name)),
        "DoesNotExist" => names.peek().is_none(),
        // The operator `Exists`.
        _ => names.peek().is_some(),
    }
}

/// Returns true if an affinity term sets `namespaces` or `namespaceSelector`.
fn has_cross_namespace_affinity(pod: &Value) -> bool {
    ["podAffinity", "podAntiAffinity"].iter().any(|affinity| {
        let terms = |list: &str| items(pod, &["spec", "affinity", affinity, list]);
        let required = terms("requiredDuringSchedulingIgnoredDuringExecution").iter();
        let preferred = terms("preferredDuringSchedulingIgnoredDuringExecution").iter();
        required
            .chain(preferred.filter_map(|weighted| at(weighted, &["podAffinityTerm"])))
            .any(|term| !items(term, &["namespaces"]).is_empty() || at(term, &["namespaceSelector"]).is_some())
    })
}
