//! Distributes a Service's endpoints over slices with as few writes as possible. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::{Map, Value, json};

use crate::pods::Pod;
use crate::services;

const ENDPOINTS_MAX: usize = 100;
const SERVICE_NAME: &str = "kubernetes.io/service-name";
const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
const CONTROLLER: &str = "endpointslice-controller.k8s.io";
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// A write to the API.
#[derive(Debug, PartialEq)]
pub enum Change {
    Create(Value),
    Update(Value),
    Delete(Arc<Value>),
}

/// Returns the key of a slice's Service, if this controller manages the slice.
pub fn service_of(slice: &Value) -> Option<String> {
    if meta::label(slice, MANAGED_BY) != Some(CONTROLLER) {
        return None;
    }
    Some(format!("{}/{}", meta::namespace(slice), meta::label(slice, SERVICE_NAME)?))
}

/// For each distinct set of ports, the ports and the endpoints by [`identity`].
type Groups = BTreeMap<String, (Vec<Value>, BTreeMap<String, Value>)>;

/// Returns the writes that reconcile the existing slices with the pods.
pub fn plan(
    service: &Value,
    pods: &[Arc<Pod>],
    existing: &[Arc<Value>],
    zones: &BTreeMap<String, String>,
    now: &str,
) -> Vec<Change> {
    let families = families(service);
    let mut changes = Vec::new();
    for family in &families {
        let slices: Vec<_> = existing.iter().filter(|s| s["addressType"] == *family).cloned().collect();
        let groups = groups(service, pods, family, zones);
        reconcile_family(service, family, groups, slices, now, &mut changes);
    }
    let stale = existing.iter().filter(|slice| !families.iter().any(|family| slice["addressType"] == *family));
    changes.extend(stale.cloned().map(Change::Delete));
    changes
}

fn families(service: &Value) -> Vec<String> {
    let families = tree::items(service, &["spec", "ipFamilies"]).iter().filter_map(Value::as_str);
    let families: Vec<String> = families.map(str::to_owned).collect();
    if families.is_empty() { vec!["IPv4".to_owned()] } else { families }
}

fn groups(service: &Value, pods: &[Arc<Pod>], family: &str, zones: &BTreeMap<String, String>) -> Groups {
    let mut groups = Groups::new();
    let most = services::RESOLVED_PORTS_MAX.div_ceil(tree::items(service, &["spec", "ports"]).len().max(1));
    for pod in pods {
        let Some(address) = services::address_of(pod, family) else { continue };
        let ports = services::resolve_ports(service, pod);
        let key = Value::from(ports.clone()).to_string();
        let endpoint = endpoint(service, pod, address, zones);
        groups.entry(key).or_insert_with(|| (ports, BTreeMap::new())).1.insert(identity(&endpoint), endpoint);
        if groups.len() > most {
            groups.pop_last();
        }
    }
    // A Service without pods gets a placeholder slice, which distinguishes it from one that is not synced yet.
    if groups.is_empty() {
        groups.insert("[]".to_owned(), Default::default());
    }
    groups
}

/// Identifies an endpoint by address and pod UID, because hostNetwork pods share their node's address.
fn identity(endpoint: &Value) -> String {
    format!("{} {}", tree::str_at(&endpoint["addresses"][0], &[]), tree::str_at(endpoint, &["targetRef", "uid"]))
}

fn endpoint(service: &Value, pod: &Pod, address: &str, zones: &BTreeMap<String, String>) -> Value {
    let serving = pod.is_ready;
    let terminating = pod.is_terminating;
    let ready = services::publishes_unready(service) || serving && !terminating;
    let mut endpoint = json!({
        "addresses": [address],
        "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
        "targetRef": services::target(pod),
    });
    let node = &*pod.node;
    if !node.is_empty() {
        endpoint["nodeName"] = node.into();
    }
    if let Some(zone) = zones.get(node) {
        endpoint["zone"] = zone.as_str().into();
    }
    if let Some(hostname) = services::hostname(service, pod) {
        endpoint["hostname"] = hostname.into();
    }
    if let Some(hints) = hints(service, &endpoint).filter(|_| ready) {
        endpoint["hints"] = hints;
    }
    endpoint
}

/// Builds the zone and node hints for the Service's trafficDistribution (KEP-4444, KEP-3015).
fn hints(service: &Value, endpoint: &Value) -> Option<Value> {
    let named = |field: &str| endpoint.get(field).map(|name| json!([{"name": name}]));
    let same_node = match tree::str_at(service, &["spec", "trafficDistribution"]) {
        "PreferSameNode" => named("nodeName"),
        "PreferClose" | "PreferSameZone" => None,
        _ => return None,
    };
    let parts = [("forZones", named("zone")), ("forNodes", same_node)];
    let hints: Map<String, Value> =
        parts.into_iter().filter_map(|(field, names)| Some((field.to_owned(), names?))).collect();
    (!hints.is_empty()).then_some(hints.into())
}

/// Leaves existing endpoints in their slices, and fills those slices before creating new ones.
fn reconcile_family(
    service: &Value,
    family: &str,
    groups: Groups,
    slices: Vec<Arc<Value>>,
    now: &str,
    changes: &mut Vec<Change>,
) {
    let mut unused: BTreeSet<usize> = (0..slices.len()).collect();
    let mut missing = Vec::new();
    for (_, (ports, mut desired)) in groups {
        let empty = desired.is_empty();
        let mut kept: Vec<(usize, Vec<Value>)> = Vec::new();
        for (index, slice) in slices.iter().enumerate() {
            if !same_ports(slice, &ports) || !unused.remove(&index) {
                continue;
            }
            let stay = tree::items(slice, &["endpoints"]).iter().filter_map(|e| desired.remove(&identity(e)));
            kept.push((index, stay.collect()));
        }
        let mut rest = desired.into_values();
        for (_, endpoints) in &mut kept {
            let room = ENDPOINTS_MAX.saturating_sub(endpoints.len());
            endpoints.extend(rest.by_ref().take(room));
        }
        let mut placeholder_missing = empty;
        for (index, endpoints) in kept {
            if endpoints.is_empty() && !std::mem::take(&mut placeholder_missing) {
                changes.push(Change::Delete(Arc::clone(&slices[index])));
            } else if let Some(slice) = updated(service, &slices[index], endpoints, now) {
                changes.push(Change::Update(slice));
            }
        }
        let rest: Vec<Value> = rest.collect();
        let new = rest.chunks(ENDPOINTS_MAX).map(<[Value]>::to_vec).chain(placeholder_missing.then(Vec::new));
        missing.extend(new.map(|endpoints| created(service, family, &ports, endpoints, now)));
    }
    // As upstream, one with other ports is reused, such as the placeholder. That is one write less for all nodes.
    for slice in missing {
        changes.push(match unused.pop_first() {
            Some(index) => Change::Update(recycled(&slices[index], slice, now)),
            None => Change::Create(slice),
        });
    }
    changes.extend(unused.into_iter().map(|index| Change::Delete(Arc::clone(&slices[index]))));
}

fn same_ports(slice: &Value, ports: &[Value]) -> bool {
    let mut found = tree::items(slice, &["ports"]).to_vec();
    found.sort_by_key(|port| (port["name"].to_string(), port["protocol"].to_string(), tree::int_at(port, &["port"])));
    found == ports
}

fn labels(service: &Value) -> Map<String, Value> {
    let mut labels = meta::labels(service).cloned().unwrap_or_default();
    labels.insert(SERVICE_NAME.to_owned(), meta::name(service).into());
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER.into());
    if services::is_headless(service) {
        labels.insert(services::HEADLESS_LABEL.to_owned(), "".into());
    }
    labels
}

fn updated(service: &Value, slice: &Value, endpoints: Vec<Value>, now: &str) -> Option<Value> {
    let labels = labels(service);
    if tree::items(slice, &["endpoints"]) == endpoints.as_slice() && meta::labels(slice) == Some(&labels) {
        return None;
    }
    let mut updated = slice.clone();
    updated["endpoints"] = endpoints.into();
    updated["metadata"]["labels"] = labels.into();
    meta::set_annotation(&mut updated, TRIGGER_TIME, now);
    Some(updated)
}

fn recycled(old: &Value, mut new: Value, now: &str) -> Value {
    let labels = new["metadata"]["labels"].take();
    new["metadata"] = old["metadata"].clone();
    new["metadata"]["labels"] = labels;
    meta::set_annotation(&mut new, TRIGGER_TIME, now);
    new
}

fn created(service: &Value, family: &str, ports: &[Value], endpoints: Vec<Value>, now: &str) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "generateName": format!("{}-", meta::name(service)),
            "namespace": meta::namespace(service),
            "labels": labels(service),
            "annotations": {TRIGGER_TIME: now},
            "ownerReferences": [meta::controller_reference(service)],
        },
        "addressType": family, "ports": ports, "endpoints": endpoints,
    })
}
