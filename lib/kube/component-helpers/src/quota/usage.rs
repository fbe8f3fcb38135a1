//! Computes how much of a ResourceQuota a single object uses, keyed by the resource names of `spec.hard`.
//!
//! Quota admission and the quota controller both call these functions, so that they arrive at the same usage.

use apimachinery::quantity::Quantity;
use apimachinery::tree::{at, int_at, items, str_at};
use apimachinery::{meta, time};
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use crate::devices::{CLASS_RESOURCE_PREFIX, EXTENDED_CLAIM, extended_claim_name};
use crate::resource::{Amount as _, ResourceList, is_native_resource, pod_totals, quantity, resource_list};
use crate::storage::class_of;

/// The text after the StorageClass name in a quota's resource name, as in
/// `gold.storageclass.storage.k8s.io/requests.storage`.
const CLASS_SUFFIX: &str = "storageclass.storage.k8s.io";
/// Resources that are also counted under their plain name, which predates `count/`.
const LEGACY_COUNT_NAMES: [&str; 7] =
    ["configmaps", "persistentvolumeclaims", "pods", "replicationcontrollers", "resourcequotas", "secrets", "services"];
/// The text after the DeviceClass name in a quota's resource name, as in `gpu.deviceclass.resource.k8s.io/devices`.
const DEVICE_CLASS_SUFFIX: &str = "deviceclass.resource.k8s.io/devices";
/// Maximum number of devices allocated to one claim.
const MAX_DEVICES: i64 = 32;

/// Returns the group and plural of the objects that count towards a name in `spec.hard`. Returns `None` if no objects
/// count towards the name, which is the case even for some valid names, such as `limits.example.com/gpu`. Upstream's
/// counterpart is each evaluator's `MatchingResources`.
pub fn counted_resource(name: &str) -> Option<(&str, &str)> {
    if let Some(counted) = name.strip_prefix("count/") {
        let (plural, group) = counted.split_once('.').unwrap_or((counted, ""));
        return Some((group, plural));
    }
    match name {
        "services.nodeports" | "services.loadbalancers" => Some(("", "services")),
        _ if LEGACY_COUNT_NAMES.contains(&name) => Some(("", name)),
        _ if name == "requests.storage" || name.contains(CLASS_SUFFIX) => Some(("", "persistentvolumeclaims")),
        _ if name.ends_with(DEVICE_CLASS_SUFFIX) => Some(("resource.k8s.io", "resourceclaims")),
        _ if is_pod_resource(name) => Some(("", "pods")),
        _ => None,
    }
}

/// Returns the object's usage, keyed by the resource names that a quota uses in `spec.hard`. The caller checks the
/// quota's scopes.
pub fn object_usage(group: &str, plural: &str, object: &Value, now: Timestamp) -> ResourceList {
    let one = Quantity::from_value(1);
    let count = if group.is_empty() { format!("count/{plural}") } else { format!("count/{plural}.{group}") };
    let mut used = ResourceList::from([(count, one)]);
    if (group, plural) == ("resource.k8s.io", "resourceclaims") {
        used.extend(
            devices_by_class(object).into_iter().map(|(class, n)| (format!("{class}.{DEVICE_CLASS_SUFFIX}"), n)),
        );
    }
    if !group.is_empty() {
        return used;
    }
    // A pod that has ended counts only towards `count/pods`.
    if plural == "pods" && has_ended(object, now) {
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

/// Returns the time after which a terminating pod stops counting. A pod stuck on a lost node must not block its
/// replacement.
pub fn counted_until(pod: &Value) -> Option<Timestamp> {
    let deleted = time::parse_rfc3339(meta::deletion_timestamp(pod)?).ok()?;
    deleted.checked_add(SignedDuration::from_secs(meta::deletion_grace_period_seconds(pod)?)).ok()
}

fn has_ended(pod: &Value, now: Timestamp) -> bool {
    matches!(str_at(pod, &["status", "phase"]), "Failed" | "Succeeded")
        || counted_until(pod).is_some_and(|end| end < now)
}

fn add_pod_usage(used: &mut ResourceList, pod: &Value) {
    let [requests, limits] = ["requests", "limits"].map(|which| {
        let mut amounts = pod_totals(pod, which);
        // A pod that shrinks holds its old amounts until the kubelet applies the resize, which may never happen.
        for (name, held) in resource_list(at(pod, &["status", "resources", which])) {
            amounts.entry(name).and_modify(|amount| *amount = held.max(*amount));
        }
        amounts
    });
    // In a quota, a plain name such as `cpu` means the same as `requests.cpu`.
    for (prefix, amounts) in [("", &requests), ("requests.", &requests), ("limits.", &limits)] {
        let named = amounts.iter().map(|(name, amount)| (format!("{prefix}{name}"), *amount));
        used.extend(named.filter(|(name, _)| is_pod_resource(name)));
    }
}

/// Returns true if pods count towards this name in `spec.hard`. Huge pages and extended resources cannot be
/// overcommitted, so only their requests count.
fn is_pod_resource(name: &str) -> bool {
    let is_compute = |name: &str| matches!(name, "cpu" | "memory" | "ephemeral-storage");
    let is_standard = |name: &str| is_compute(name) || name.starts_with("hugepages-");
    match name.split_once('.') {
        Some(("limits", resource)) => is_compute(resource),
        Some(("requests", resource)) => is_standard(resource) || counts_claimed_devices(name),
        _ => is_standard(name),
    }
}

/// Returns true if a name in `spec.hard` limits the requests for an extended resource. The devices of ResourceClaims
/// can count towards such a name; see [`extended_usage`].
pub fn counts_claimed_devices(name: &str) -> bool {
    name.strip_prefix("requests.").is_some_and(|r| !is_native_resource(r) || r.starts_with(CLASS_RESOURCE_PREFIX))
}

/// Returns a ResourceClaim's usage of the extended resources that its DeviceClasses provide. A quota thus applies
/// whether devices are requested through a claim or as extended resources.
///
/// `owner` is the pod that the claim names as its controller. If the scheduler created the claim for that pod's
/// extended resources, the pod has been charged for them already, so they are subtracted here.
pub fn extended_usage<'a>(
    claim: &Value,
    classes: impl Iterator<Item = &'a Value>,
    owner: Option<&Value>,
    now: Timestamp,
) -> ResourceList {
    let devices = devices_by_class(claim);
    let mut used: ResourceList =
        devices.iter().map(|(class, count)| (format!("requests.{CLASS_RESOURCE_PREFIX}{class}"), *count)).collect();
    for class in classes {
        if let Some(name) = class["spec"]["extendedResourceName"].as_str()
            && let Some(count) = devices.get(meta::name(class))
        {
            used.add(&ResourceList::from([(format!("requests.{name}"), *count)]));
        }
    }
    let is_scheduler_claim_of = |pod: &&Value| {
        // The pod's status names its claim. If it does not yet, expect the name that the scheduler would choose.
        let name_in_status =
            pod["status"]["extendedResourceClaimStatus"]["resourceClaimName"].as_str().map(str::to_owned);
        let expected_name = name_in_status.unwrap_or_else(|| extended_claim_name(meta::name(pod), meta::uid(pod)));
        meta::annotation(claim, EXTENDED_CLAIM) == Some("true")
            && meta::is_controlled_by(claim, pod)
            && meta::name(claim) == expected_name
    };
    if let Some(pod) = owner.filter(is_scheduler_claim_of) {
        for (name, charged) in object_usage("", "pods", pod, now) {
            used.entry(name).and_modify(|amount| *amount = amount.sub(charged).max(Quantity::ZERO));
        }
    }
    used
}

fn add_service_usage(used: &mut ResourceList, svc: &Value) {
    let ports = i64::try_from(items(svc, &["spec", "ports"]).len()).unwrap_or(i64::MAX);
    let (node_ports, balancers) = match str_at(svc, &["spec", "type"]) {
        "NodePort" => (ports, 0),
        "LoadBalancer" => {
            // Without automatic allocation, only the ports with an explicit `nodePort` count.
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
    let class = class_of(claim);
    let requested = at(claim, &["spec", "resources", "requests", "storage"]).and_then(quantity);
    let allocated = at(claim, &["status", "allocatedResources", "storage"]).and_then(quantity);
    let size = match (requested, allocated) {
        (Some(requested), Some(allocated)) => Some(requested.max(allocated)),
        _ => requested.or(allocated),
    };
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

/// Counts the worst-case number of devices per class. A request with the allocation mode `All` counts as
/// [`MAX_DEVICES`]. If a request has alternatives (`firstAvailable`), the largest alternative of each class counts.
fn devices_by_class(claim: &Value) -> ResourceList {
    let mut used = ResourceList::new();
    let count = |request: &Value| {
        let count = match str_at(request, &["allocationMode"]) {
            "All" => MAX_DEVICES,
            _ => int_at(request, &["count"]).unwrap_or(0),
        };
        (str_at(request, &["deviceClassName"]).to_owned(), Quantity::from_value(count))
    };
    for request in items(claim, &["spec", "devices", "requests"]) {
        let mut most = ResourceList::new();
        for alternative in at(request, &["exactly"]).into_iter().chain(items(request, &["firstAvailable"])) {
            most.raise_to(&ResourceList::from([count(alternative)]));
        }
        used.add(&most);
    }
    used
}
