//! Quota evaluators: the usage of a single object. Pure.

use std::collections::BTreeMap;

use apimachinery::quantity::Quantity;
use apimachinery::{meta, tree};
use jiff::Timestamp;
use serde_json::Value;

use crate::{clock, pods};

/// The suffix that turns a DeviceClass name into a quota resource name.
pub(super) const DEVICE_CLASS: &str = ".deviceclass.resource.k8s.io/devices";
/// Maximum number of devices allocated to one claim.
const MAX_DEVICES: i64 = 32;

/// Quantities by quota resource name.
pub(super) type Usage = BTreeMap<String, Quantity>;

/// Adds `more` to `sum`.
pub(super) fn add(sum: &mut Usage, more: Usage) {
    for (name, amount) in more {
        let before = sum.get(&name).copied().unwrap_or(Quantity::ZERO);
        sum.insert(name, before.add(amount));
    }
}

/// Subtracts `less` from `sum` and removes entries that are no longer positive.
pub(super) fn take(sum: &mut Usage, less: &Usage) {
    for (name, amount) in less {
        if let Some(left) = sum.get_mut(name) {
            *left = left.sub(*amount);
        }
    }
    sum.retain(|_, amount| amount.sign() > 0);
}

fn one(name: &str) -> (String, Quantity) {
    (name.to_owned(), Quantity::from_value(1))
}

/// Returns an object's usage, excluding the generic `count/…` entry.
pub(super) fn of(group: &str, plural: &str, object: &Value, now: Timestamp) -> Usage {
    match (group, plural) {
        ("", "pods") if pods::is_finished(object) || counted_until(object).is_some_and(|then| then < now) => {
            Usage::new()
        }
        ("", "pods") => of_pod(object),
        ("", "services") => of_service(object),
        ("", "persistentvolumeclaims") => of_claim(object),
        ("", "configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas") => Usage::from([one(plural)]),
        ("resource.k8s.io", "resourceclaims") => of_device_claim(object),
        _ => Usage::new(),
    }
}

/// Returns the time at which a terminating pod stops counting. A pod stuck on a lost node must not block its
/// replacement.
pub(super) fn counted_until(pod: &Value) -> Option<Timestamp> {
    let deleted = clock::parse(meta::deletion_timestamp(pod)?)?;
    Some(clock::plus(deleted, meta::deletion_grace_period_seconds(pod)?))
}

fn of_pod(pod: &Value) -> Usage {
    let mut usage = Usage::from([one("pods")]);
    for (name, amount) in amounts(pod, "requests") {
        match name.as_str() {
            "cpu" | "memory" | "ephemeral-storage" => {
                usage.insert(format!("requests.{name}"), amount);
                usage.insert(name, amount);
            }
            _ if name.starts_with("hugepages-") => {
                usage.insert(format!("requests.{name}"), amount);
                usage.insert(name, amount);
            }
            _ => drop(usage.insert(format!("requests.{name}"), amount)),
        }
    }
    for (name, amount) in amounts(pod, "limits") {
        usage.insert(format!("limits.{name}"), amount);
    }
    usage
}

/// Computes a pod's effective requests or limits. Containers run concurrently; init containers run sequentially,
/// alongside the sidecars started before them.
fn amounts(pod: &Value, which: &str) -> Usage {
    let of = |container: &Value| read(&container["resources"][which]);
    let mut together = Usage::new();
    for container in tree::items(pod, &["spec", "containers"]) {
        add(&mut together, of(container));
    }
    let (mut sidecars, mut peak) = (Usage::new(), Usage::new());
    for container in tree::items(pod, &["spec", "initContainers"]) {
        let mut now = sidecars.clone();
        add(&mut now, of(container));
        if container["restartPolicy"] == "Always" {
            sidecars.clone_from(&now);
        }
        raise(&mut peak, &now);
    }
    add(&mut together, sidecars);
    raise(&mut together, &peak);
    for (name, amount) in read(&pod["spec"]["resources"][which]) {
        // Pod-level resources override the sum of the containers.
        together.insert(name, amount);
    }
    for (name, amount) in read(&pod["spec"]["overhead"]) {
        if which == "requests" || together.contains_key(&name) {
            add(&mut together, Usage::from([(name, amount)]));
        }
    }
    together
}

fn raise(to: &mut Usage, least: &Usage) {
    for (name, amount) in least {
        let entry = to.entry(name.clone()).or_insert(Quantity::ZERO);
        *entry = (*entry).max(*amount);
    }
}

/// Parses a resource list, which the API server has already validated.
fn read(list: &Value) -> Usage {
    let parsed = |(name, value): (&String, &Value)| Some((name.clone(), Quantity::parse(value.as_str()?).ok()?));
    list.as_object().into_iter().flatten().filter_map(parsed).collect()
}

fn of_service(service: &Value) -> Usage {
    let mut usage = Usage::from([one("services")]);
    let ports = tree::items(service, &["spec", "ports"]);
    let kind = tree::str_at(service, &["spec", "type"]);
    if kind == "LoadBalancer" {
        usage.extend([one("services.loadbalancers")]);
    }
    let node_ports = match kind {
        "NodePort" => ports.len(),
        "LoadBalancer" if service["spec"]["allocateLoadBalancerNodePorts"] == false => {
            ports.iter().filter(|port| tree::int_at(port, &["nodePort"]).unwrap_or(0) != 0).count()
        }
        "LoadBalancer" => ports.len(),
        _ => 0,
    };
    let node_ports = i64::try_from(node_ports).unwrap_or(i64::MAX);
    usage.insert("services.nodeports".to_owned(), Quantity::from_value(node_ports));
    usage
}

fn of_claim(claim: &Value) -> Usage {
    let mut usage = Usage::from([one("persistentvolumeclaims")]);
    let requested = read(&claim["spec"]["resources"]["requests"]).remove("storage");
    let granted = read(&claim["status"]["allocatedResources"]).remove("storage");
    let storage = requested.max(granted);
    let annotated = meta::annotation(claim, "volume.beta.kubernetes.io/storage-class");
    let class = annotated.or(claim["spec"]["storageClassName"].as_str()).unwrap_or_default();
    if !class.is_empty() {
        usage.extend([one(&format!("{class}.storageclass.storage.k8s.io/persistentvolumeclaims"))]);
    }
    if let Some(storage) = storage {
        usage.insert("requests.storage".to_owned(), storage);
        if !class.is_empty() {
            usage.insert(format!("{class}.storageclass.storage.k8s.io/requests.storage"), storage);
        }
    }
    usage
}

/// Counts the worst-case number of devices per class. Allocation mode All counts as the per-claim maximum, and
/// `firstAvailable` as the largest alternative of each class.
fn of_device_claim(claim: &Value) -> Usage {
    let mut usage = Usage::new();
    for request in tree::items(claim, &["spec", "devices", "requests"]) {
        if request["exactly"].is_object() {
            add(&mut usage, devices(&request["exactly"]));
        }
        let mut most = Usage::new();
        for alternative in tree::items(request, &["firstAvailable"]) {
            raise(&mut most, &devices(alternative));
        }
        add(&mut usage, most);
    }
    usage
}

fn devices(request: &Value) -> Usage {
    let count = match tree::str_at(request, &["allocationMode"]) {
        "All" => MAX_DEVICES,
        _ => tree::int_at(request, &["count"]).unwrap_or(0),
    };
    let class = tree::str_at(request, &["deviceClassName"]);
    Usage::from([(format!("{class}{DEVICE_CLASS}"), Quantity::from_value(count))])
}
