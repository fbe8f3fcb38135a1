//! Selects the load balancer addresses that this machine can serve. Pure.
//!
//! With externalTrafficPolicy Local, a machine announces an address only if it has a ready endpoint of its family.
//! For a shared address, that must hold for each of its Services.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use apimachinery::{meta, tree};
use load_balancer_class::{Announcement, EXCLUDED, SERVICE_LABEL, announcements, is_local, served_on};
use serde_json::Value;

/// Returns whether a Service has addresses from our pools at layer 2.
pub fn is_announced(service: &Value) -> bool {
    at_layer_2(service).next().is_some()
}

fn at_layer_2(service: &Value) -> impl Iterator<Item = IpAddr> {
    announcements(service).filter_map(|(address, way)| (way == Announcement::Layer2).then_some(address))
}

/// Returns the addresses that `node` can serve. `slices` lists the EndpointSlices of a namespace.
pub fn addresses<S: Iterator<Item = Arc<Value>>>(
    services: &[Arc<Value>],
    node: &str,
    slices: impl Fn(&str) -> S,
) -> BTreeSet<IpAddr> {
    let is_here = |service: &Value, address: IpAddr| {
        !is_local(service) || has_endpoint(service, address, node, slices(meta::namespace(service)))
    };
    let mut found = BTreeSet::new();
    let mut unservable = BTreeSet::new();
    for service in services {
        for address in at_layer_2(service) {
            let set = if is_here(service, address) { &mut found } else { &mut unservable };
            set.insert(address);
        }
    }
    &found - &unservable
}

fn has_endpoint(service: &Value, address: IpAddr, node: &str, mut slices: impl Iterator<Item = Arc<Value>>) -> bool {
    slices.any(|slice| {
        slice["metadata"]["labels"][SERVICE_LABEL] == service["metadata"]["name"]
            && served_on(&slice, node).is_some_and(|(_, is_ipv4)| is_ipv4 == address.is_ipv4())
    })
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

/// Reduces a Node to what the announcer reads, since every machine keeps all Nodes.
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
    use load_balancer_class::{ASSIGNED_CONDITION, BGP_CONDITION, is_excluded};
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
            let conditions = json!([{"type": ASSIGNED_CONDITION, "status": if marked { "True" } else { "False" }},
                {"type": BGP_CONDITION, "status": "True", "message": "192.0.2.4"}]);
            Arc::new(json!({"metadata": {"name": name, "namespace": "n"},
                "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy},
                "status": {"conditions": conditions, "loadBalancer": {"ingress": [{"ip": ip}]}}}))
        };
        let services = [
            service("near", "Local", "192.0.2.1", true),
            service("sharing", "Cluster", "192.0.2.1", true),
            service("far", "Cluster", "192.0.2.2", true),
            service("foreign", "Cluster", "192.0.2.3", false),
            service("routed", "Cluster", "192.0.2.4", true),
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
