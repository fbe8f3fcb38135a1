//! Quota evaluators: the usage of an object, and the scopes that it matches.

use apimachinery::quantity::Quantity;
use apimachinery::{meta, time};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use api_resources::errors::group_resource;
use api_resources::strategy::pod_defaults::qos_class;
use api_resources::strategy::pod_resources::{ResourceList, pod_totals, quantity};
use api_resources::strategy::tree::{at, int_at, items, str_at};

const CLASS_SUFFIX: &str = "storageclass.storage.k8s.io";
/// Resources that are also counted under their plain name, which predates `count/`.
const LEGACY_COUNT_NAMES: [&str; 7] =
    ["configmaps", "persistentvolumeclaims", "pods", "replicationcontrollers", "resourcequotas", "secrets", "services"];
/// Follows the DeviceClass name in a quota's resource name.
const DEVICE_CLASS_SUFFIX: &str = "deviceclass.resource.k8s.io/devices";
/// Maximum number of devices allocated to one claim.
const MAX_DEVICES: i64 = 32;

/// Returns the object's usage by quota resource name.
pub fn object_usage(group: &str, plural: &str, object: &Value) -> ResourceList {
    let one = Quantity::from_value(1);
    let mut used = ResourceList::from([(format!("count/{}", group_resource(group, plural)), one)]);
    if (group, plural) == ("resource.k8s.io", "resourceclaims") {
        add_device_usage(&mut used, object);
    }
    if !group.is_empty() {
        return used;
    }
    if plural == "pods" && has_ended(object, Timestamp::now()) {
        return used;
    }
    if LEGACY_COUNT_NAMES.contains(&plural) {
        used.insert(plural.to_owned(), one);
    }
    match plural {
        "pods" => add_pod_usage(&mut used, object),
        "services" => add_service_usage(&mut used, object),
        "persistentvolumeclaims" => add_pvc_usage(&mut used, object),
        _ => {}
    }
    used
}

/// Returns true if the pod is terminal or past its deletion grace period. A pod stuck on a lost node must not block its
/// replacement.
fn has_ended(pod: &Value, now: Timestamp) -> bool {
    let leaves = || {
        let deleted = time::parse_rfc3339(meta::deletion_timestamp(pod)?).ok()?;
        deleted.checked_add(SignedDuration::from_secs(meta::deletion_grace_period_seconds(pod)?)).ok()
    };
    matches!(str_at(pod, &["status", "phase"]), "Failed" | "Succeeded") || leaves().is_some_and(|then| then < now)
}

fn add_pod_usage(used: &mut ResourceList, pod: &Value) {
    for (name, amount) in pod_totals(pod, "requests") {
        // Standard resources count with and without the `requests.` prefix, extended resources only with it.
        if is_standard(&name) {
            used.insert(name.clone(), amount);
        }
        used.insert(format!("requests.{name}"), amount);
    }
    for (name, amount) in pod_totals(pod, "limits") {
        if is_standard(&name) {
            used.insert(format!("limits.{name}"), amount);
        }
    }
}

fn is_standard(name: &str) -> bool {
    matches!(name, "cpu" | "memory" | "ephemeral-storage") || name.starts_with("hugepages-")
}

fn add_service_usage(used: &mut ResourceList, svc: &Value) {
    let ports = i64::try_from(items(svc, &["spec", "ports"]).len()).unwrap_or(i64::MAX);
    let (node_ports, balancers) = match str_at(svc, &["spec", "type"]) {
        "NodePort" => (ports, 0),
        "LoadBalancer" => {
            let allocates = at(svc, &["spec", "allocateLoadBalancerNodePorts"]).is_none_or(|v| v == true);
            let given =
                items(svc, &["spec", "ports"]).iter().filter(|p| int_at(p, &["nodePort"]).unwrap_or(0) != 0).count();
            (if allocates { ports } else { i64::try_from(given).unwrap_or(0) }, 1)
        }
        _ => (0, 0),
    };
    used.insert("services.nodeports".into(), Quantity::from_value(node_ports));
    used.insert("services.loadbalancers".into(), Quantity::from_value(balancers));
}

/// Counts the larger of requested and allocated storage, which differ after an expansion was reverted.
fn add_pvc_usage(used: &mut ResourceList, claim: &Value) {
    let annotated = str_at(claim, &["metadata", "annotations", "volume.beta.kubernetes.io/storage-class"]);
    let class = if annotated.is_empty() { str_at(claim, &["spec", "storageClassName"]) } else { annotated };
    let requested = at(claim, &["spec", "resources", "requests", "storage"]).and_then(quantity);
    let size = requested.max(at(claim, &["status", "allocatedResources", "storage"]).and_then(quantity));
    if let Some(size) = size {
        used.insert("requests.storage".into(), size);
    }
    if !class.is_empty() {
        used.insert(format!("{class}.{CLASS_SUFFIX}/persistentvolumeclaims"), Quantity::from_value(1));
        if let Some(size) = size {
            used.insert(format!("{class}.{CLASS_SUFFIX}/requests.storage"), size);
        }
    }
}

/// Counts the worst-case number of devices per class. Mode `All` counts as the maximum per claim; among subrequests,
/// the largest of each class counts.
fn add_device_usage(used: &mut ResourceList, claim: &Value) {
    let count = |request: &Value| {
        let count = match str_at(request, &["allocationMode"]) {
            "All" => MAX_DEVICES,
            _ => int_at(request, &["count"]).unwrap_or(0),
        };
        let class = str_at(request, &["deviceClassName"]);
        (format!("{class}.{DEVICE_CLASS_SUFFIX}"), Quantity::from_value(count))
    };
    for request in items(claim, &["spec", "devices", "requests"]) {
        let mut most = ResourceList::new();
        for alternative in at(request, &["exactly"]).into_iter().chain(items(request, &["firstAvailable"])) {
            let (name, amount) = count(alternative);
            let entry = most.entry(name).or_insert(amount);
            *entry = (*entry).max(amount);
        }
        for (name, amount) in most {
            let before = used.get(&name).copied().unwrap_or(Quantity::ZERO);
            used.insert(name, before.add(amount));
        }
    }
}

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
    let best_effort = || qos_class(object) == "BestEffort";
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
            // The desired, current and target classes all count.
            let classes = [
                &["spec", "volumeAttributesClassName"][..],
                &["status", "currentVolumeAttributesClassName"],
                &["status", "modifyVolumeStatus", "targetVolumeAttributesClassName"],
            ];
            matches_requirement(&classes.map(|path| str_at(object, path)), operator, values)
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

/// Describes the containers that omit a CPU or memory value that the quota limits, and so cannot be counted.
pub fn missing_requirements(hard: &ResourceList, pod: &Value) -> Option<String> {
    let whole = |name: &str| {
        let (kind, resource) = name.split_once('.').unwrap_or(("requests", name));
        at(pod, &["spec", "resources", kind, resource]).is_some()
    };
    let mut missing = Vec::new();
    for name in hard.keys().filter(|n| compute_resource(n).is_some() && !whole(n)) {
        let Some((kind, resource)) = compute_resource(name) else { continue };
        let lists = ["containers", "initContainers"].iter().flat_map(|l| items(pod, &["spec", l]));
        let mut who: Vec<&str> =
            lists.filter(|c| at(c, &["resources", kind, resource]).is_none()).map(|c| str_at(c, &["name"])).collect();
        who.sort_unstable();
        who.dedup();
        if !who.is_empty() {
            missing.push(format!("{name} for: {}", who.join(",")));
        }
    }
    (!missing.is_empty()).then(|| format!("must specify {}", missing.join("; ")))
}

fn compute_resource(name: &str) -> Option<(&'static str, &str)> {
    match name {
        "cpu" | "memory" => Some(("requests", name)),
        _ => {
            let (kind, resource) = name.split_once('.')?;
            let kind = match kind {
                "requests" => "requests",
                "limits" => "limits",
                _ => return None,
            };
            matches!(resource, "cpu" | "memory").then_some((kind, resource))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pods_past_grace_period_use_no_quota() {
        let now = "2026-01-02T00:00:00Z".parse().expect("a time");
        let deleted = |at: &str| json!({"metadata": {"deletionTimestamp": at, "deletionGracePeriodSeconds": 30}});
        for (pod, expected) in [
            (json!({}), false),
            (json!({"status": {"phase": "Failed"}}), true),
            (deleted("2026-01-02T00:00:10Z"), false),
            (deleted("2026-01-01T23:59:30Z"), false),
            (deleted("2026-01-01T23:59:29Z"), true),
        ] {
            assert_eq!(has_ended(&pod, now), expected, "{pod}");
        }
    }
}
