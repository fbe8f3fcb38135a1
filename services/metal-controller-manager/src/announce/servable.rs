//! Selects the load balancer addresses that this machine can serve. Pure.
//!
//! With externalTrafficPolicy Local, a machine announces an address only if it has a ready endpoint of its family.
//! For a shared address, that must hold for each of its Services.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::{meta, tree};
use serde_json::Value;

use crate::pools;

const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Upstream's label for Nodes that load balancers must not use.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Returns whether a Service has addresses from our pools.
pub fn is_announced(service: &Value) -> bool {
    pools::is_managed(service) && pools::is_assigned(service)
}

/// Returns the addresses that `node` can serve. `slices` lists the EndpointSlices of a namespace.
pub fn addresses<S: Iterator<Item = Arc<Value>>>(
    services: &[Arc<Value>],
    node: &str,
    slices: impl Fn(&str) -> S,
) -> BTreeSet<IpAddr> {
    let is_here = |service: &Value, address: IpAddr| {
        !pools::is_local(service) || has_endpoint(service, address, node, slices(meta::namespace(service)))
    };
    let mut found = BTreeSet::new();
    let mut unservable = BTreeSet::new();
    for service in services.iter().filter(|service| is_announced(service)) {
        for address in pools::addresses(service) {
            let set = if is_here(service, address) { &mut found } else { &mut unservable };
            set.insert(address);
        }
    }
    &found - &unservable
}

fn has_endpoint(service: &Value, address: IpAddr, node: &str, mut slices: impl Iterator<Item = Arc<Value>>) -> bool {
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    slices.any(|slice| {
        let ready = |endpoint: &Value| endpoint["conditions"]["ready"].as_bool().unwrap_or(true);
        let mut endpoints = tree::items(&slice, &["endpoints"]).iter();
        slice["metadata"]["labels"][SERVICE_LABEL] == service["metadata"]["name"]
            && slice["addressType"] == family
            && endpoints.any(|endpoint| endpoint["nodeName"] == node && ready(endpoint))
    })
}

pub fn is_excluded(node: &Value) -> bool {
    node["metadata"]["labels"].get(EXCLUDED).is_some()
}

/// Returns whether the Ready condition is present and True.
pub fn is_ready(node: &Value) -> bool {
    let mut conditions = tree::items(node, &["status", "conditions"]).iter();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Reduces each endpoint to its node name and conditions.
pub fn trim_slice(slice: &mut Value) {
    for endpoint in slice["endpoints"].as_array_mut().into_iter().flatten().filter_map(Value::as_object_mut) {
        endpoint.retain(|field, _| field == "nodeName" || field == "conditions");
    }
}

/// Lists a Node's InternalIPs. An ExternalIP need not be on any of its interfaces.
pub fn node_addresses(node: &Value) -> impl Iterator<Item = IpAddr> {
    let internal = tree::items(node, &["status", "addresses"]).iter().filter(|entry| entry["type"] == "InternalIP");
    internal.filter_map(|entry| entry["address"].as_str()?.parse().ok())
}

/// Reduces a Node to what the functions above read, since every machine keeps all Nodes.
pub fn trim_node(node: &mut Value) {
    let ready = serde_json::json!({"type": "Ready", "status": if is_ready(node) { "True" } else { "False" }});
    node["status"] = serde_json::json!({"conditions": [ready], "addresses": node["status"]["addresses"]});
    node["spec"] = Value::Null;
    node["metadata"]["annotations"] = Value::Null;
    if let Some(labels) = node["metadata"]["labels"].as_object_mut() {
        labels.retain(|name, _| name == EXCLUDED);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn local_traffic_policy_requires_a_ready_endpoint() {
        let slice = |service: &str, endpoints: Value| {
            let family = if endpoints[0]["addresses"][0] == "fd00::1" { "IPv6" } else { "IPv4" };
            let metadata = json!({"labels": {SERVICE_LABEL: service}});
            let mut slice = json!({"metadata": metadata, "addressType": family, "endpoints": endpoints});
            trim_slice(&mut slice);
            assert!(slice["endpoints"][0]["addresses"].is_null());
            Arc::new(slice)
        };
        let slices = [
            slice(
                "near",
                json!([{"addresses": ["10.0.0.1"], "nodeName": "a", "conditions": {"ready": true}},
                       {"addresses": ["10.0.1.1"], "nodeName": "b", "conditions": {"ready": false}}]),
            ),
            slice("near", json!([{"addresses": ["10.0.2.1"], "nodeName": "c"}])),
            slice("other", json!([{"addresses": ["10.0.3.1"], "nodeName": "d"}])),
            slice("near", json!([{"addresses": ["fd00::1"], "nodeName": "e"}])),
        ];
        let service = |name: &str, policy: &str, ip: &str, marked: bool| {
            let conditions =
                json!([{"type": pools::ASSIGNED_CONDITION, "status": if marked { "True" } else { "False" }}]);
            Arc::new(json!({"metadata": {"name": name, "namespace": "n"},
                "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy},
                "status": {"conditions": conditions, "loadBalancer": {"ingress": [{"ip": ip}]}}}))
        };
        let services = [
            service("near", "Local", "192.0.2.1", true),
            service("sharing", "Cluster", "192.0.2.1", true),
            service("far", "Cluster", "192.0.2.2", true),
            service("foreign", "Cluster", "192.0.2.3", false),
        ];
        let on = |node: &str| {
            let found = addresses(&services, node, |_| slices.clone().into_iter());
            found.iter().map(|ip| ip.to_string().split_off(8)).collect::<Vec<_>>().join(" ")
        };
        for (node, expected) in [("a", "1 2"), ("b", "2"), ("c", "1 2"), ("d", "2"), ("e", "2")] {
            assert_eq!(on(node), expected, "{node}");
        }
    }

    #[test]
    fn node_readiness_and_exclusion() {
        let node = |ready: &str| {
            let mut node = json!({"metadata": {"labels": {EXCLUDED: ""}}, "spec": {"podCIDR": "x"},
                "status": {"images": [], "conditions": [{"type": "Ready", "status": ready}]}});
            trim_node(&mut node);
            node
        };
        assert!(is_ready(&node("True")) && !is_ready(&node("Unknown")) && !is_ready(&json!({})));
        assert!(is_excluded(&node("True")) && !is_excluded(&json!({})));
    }
}
