//! Decides whether an object matches the scopes of a ResourceQuota, like upstream's `podMatchesScopeFunc` and
//! `pvcMatchesScopeFunc`.

use apimachinery::tree::{at, int_at, items, str_at};
use serde_json::Value;

use crate::qos::QosClass;
use crate::storage::attributes_classes;

/// Returns true if the object matches all scopes of the quota. Scopes apply only to pods and claims.
pub fn in_scope(quota: &Value, group: &str, plural: &str, object: &Value) -> bool {
    let plain = items(quota, &["spec", "scopes"]).iter().filter_map(Value::as_str).map(|s| (s, "Exists", &[][..]));
    let chosen = items(quota, &["spec", "scopeSelector", "matchExpressions"])
        .iter()
        .map(|e| (str_at(e, &["scopeName"]), str_at(e, &["operator"]), items(e, &["values"])));
    let kind = if group.is_empty() { plural } else { "" };
    plain.chain(chosen).all(|(scope, operator, values)| matches_scope(kind, object, scope, operator, values))
}

fn matches_scope(kind: &str, object: &Value, scope: &str, operator: &str, values: &[Value]) -> bool {
    let ends = int_at(object, &["spec", "activeDeadlineSeconds"]).is_some_and(|n| n >= 0);
    let best_effort = || QosClass::of(object) == QosClass::BestEffort;
    match (kind, scope) {
        ("pods", "Terminating") => ends,
        ("pods", "NotTerminating") => !ends,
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

/// Evaluates a scope selector requirement against the non-empty names.
fn matches_requirement(names: &[&str], operator: &str, values: &[Value]) -> bool {
    let mut names = names.iter().filter(|name| !name.is_empty()).peekable();
    let is_among = |name: &&str| values.iter().any(|value| value == *name);
    match operator {
        "In" => names.any(is_among),
        "NotIn" => names.peek().is_none() || names.any(|name| !is_among(name)),
        "DoesNotExist" => names.peek().is_none(),
        _ => names.peek().is_some(),
    }
}

/// Returns true if an affinity term sets `namespaces` or `namespaceSelector`.
fn has_cross_namespace_affinity(pod: &Value) -> bool {
    ["podAffinity", "podAntiAffinity"].iter().any(|side| {
        let of = |list: &str| items(pod, &["spec", "affinity", side, list]);
        let required = of("requiredDuringSchedulingIgnoredDuringExecution").iter();
        let preferred = of("preferredDuringSchedulingIgnoredDuringExecution").iter();
        required
            .chain(preferred.filter_map(|p| at(p, &["podAffinityTerm"])))
            .any(|t| !items(t, &["namespaces"]).is_empty() || at(t, &["namespaceSelector"]).is_some())
    })
}
