//! Computes service ports and their endpoints from Services and EndpointSlices. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use ipnet::Ipv4Net;
use netlink::Protocol;
use serde::Deserialize;
use serde_json::Value;

use crate::node::Node;

/// The API's default session affinity timeout, three hours.
const AFFINITY_SECONDS_DEFAULT: u64 = 10_800;

/// One port of one Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    /// `namespace/name:port-name`, used in rule comments.
    pub name: String,
    /// The Service's creationTimestamp. The older Service wins a conflict over an external address.
    pub created: String,
    pub cluster_ip: Ipv4Addr,
    pub protocol: Protocol,
    pub port: u16,
    pub node_port: Option<u16>,
    pub external_ips: Vec<Ipv4Addr>,
    pub load_balancer_ips: Vec<Ipv4Addr>,
    /// Sources allowed to reach the load balancer IPs; empty allows all.
    pub load_balancer_source_ranges: Vec<Ipv4Net>,
    pub internal_policy_local: bool,
    pub external_policy_local: bool,
    /// Endpoints for policy Cluster. Sorted like the other lists, so that the rules are deterministic.
    pub cluster_endpoints: Vec<SocketAddrV4>,
    /// Endpoints for policy Local.
    pub local_endpoints: Vec<SocketAddrV4>,
    /// Endpoints whose conntrack entries are kept, including serving terminating ones. Empty for TCP, which needs no
    /// cleanup.
    pub serving_endpoints: BTreeSet<SocketAddrV4>,
    /// The timeout of sessionAffinity ClientIP, counted from a client's last connection.
    pub affinity_seconds: Option<u64>,
}

/// Returns all IPv4 service ports to proxy, oldest first.
pub fn ports(services: &[Arc<Value>], slices: &[Arc<Value>], node: &Node) -> Vec<ServicePort> {
    let mut by_service: BTreeMap<(&str, &str), Vec<&Value>> = BTreeMap::new();
    for slice in slices {
        let metadata = &slice["metadata"];
        if let Some(service) = metadata["labels"]["kubernetes.io/service-name"].as_str()
            && slice["addressType"] == "IPv4"
        {
            let namespace = metadata["namespace"].as_str().unwrap_or_default();
            by_service.entry((namespace, service)).or_default().push(slice);
        }
    }
    let mut ports: Vec<ServicePort> = services
        .iter()
        .flat_map(|service| {
            let key = (text(&service["metadata"]["namespace"]), text(&service["metadata"]["name"]));
            service_ports(service, by_service.get(&key).map(Vec::as_slice).unwrap_or_default(), node)
        })
        .collect();
    ports.sort_by(|a, b| (&a.created, &a.name).cmp(&(&b.created, &b.name)));
    ports
}

fn service_ports(service: &Value, slices: &[&Value], node: &Node) -> Vec<ServicePort> {
    let (metadata, spec) = (&service["metadata"], &service["spec"]);
    // Headless and ExternalName Services have no address to translate; DNS serves them.
    let Some(cluster_ip) = spec["clusterIP"].as_str().and_then(|ip| ip.parse::<Ipv4Addr>().ok()) else {
        return Vec::new();
    };
    // Another proxy was chosen for this Service (well-known label).
    if !metadata["labels"]["service.kubernetes.io/service-proxy-name"].is_null() {
        return Vec::new();
    }
    let ingress = service["status"]["loadBalancer"]["ingress"].as_array().into_iter().flatten();
    // A load balancer in mode Proxy (KEP-1860) must see the traffic itself.
    let load_balancer_ips = sorted(ingress.filter(|point| point["ipMode"] != "Proxy").map(|point| &point["ip"]));
    let ranges = spec["loadBalancerSourceRanges"].as_array().into_iter().flatten();
    let ranges = ranges.filter_map(|range| range.as_str()?.trim().parse::<Ipv4Net>().ok()).collect();
    let affinity_seconds = (spec["sessionAffinity"] == "ClientIP").then(|| {
        spec["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"].as_u64().unwrap_or(AFFINITY_SECONDS_DEFAULT)
    });
    let of_port = |port: &Value| {
        let port_name = text(&port["name"]);
        let protocol = match &port["protocol"] {
            Value::Null => Protocol::Tcp,
            name => Protocol::deserialize(name).ok()?,
        };
        let endpoints = endpoints(slices, port_name, node);
        // With publishNotReadyAddresses, an endpoint can be ready without being serving.
        let serves = |endpoint: &&Endpoint| protocol != Protocol::Tcp && (endpoint.ready || endpoint.serving);
        let serving = endpoints.iter().filter(serves);
        Some(ServicePort {
            name: format!("{}/{}:{port_name}", text(&metadata["namespace"]), text(&metadata["name"])),
            created: text(&metadata["creationTimestamp"]).to_owned(),
            cluster_ip,
            protocol,
            port: number(&port["port"])?,
            node_port: number(&port["nodePort"]).filter(|port| *port > 0),
            external_ips: sorted(spec["externalIPs"].as_array().into_iter().flatten()),
            load_balancer_ips: load_balancer_ips.clone(),
            // nftables rejects overlapping intervals.
            load_balancer_source_ranges: Ipv4Net::aggregate(&ranges),
            internal_policy_local: spec["internalTrafficPolicy"] == "Local",
            external_policy_local: spec["externalTrafficPolicy"] == "Local",
            cluster_endpoints: cluster_endpoints(&endpoints),
            local_endpoints: usable(endpoints.iter().filter(|endpoint| endpoint.local)),
            serving_endpoints: serving.map(|endpoint| endpoint.address).collect(),
            affinity_seconds,
        })
    };
    spec["ports"].as_array().into_iter().flatten().filter_map(of_port).collect()
}

fn sorted<'a>(addresses: impl Iterator<Item = &'a Value>) -> Vec<Ipv4Addr> {
    let addresses: BTreeSet<Ipv4Addr> = addresses.filter_map(|ip| ip.as_str()?.parse().ok()).collect();
    addresses.into_iter().collect()
}

/// An endpoint, with unset conditions defaulted as discovery/v1 specifies.
struct Endpoint {
    address: SocketAddrV4,
    ready: bool,
    serving: bool,
    terminating: bool,
    /// True if it is on this node.
    local: bool,
    /// True if `hints.forNodes` includes this node; `None` without that hint.
    for_node: Option<bool>,
    /// True if `hints.forZones` includes this node's zone; `None` without that hint.
    for_zone: Option<bool>,
}

fn endpoints(slices: &[&Value], port_name: &str, node: &Node) -> Vec<Endpoint> {
    let hint = |names: &Value, own: &str| {
        let names = names.as_array().filter(|names| !names.is_empty())?;
        Some(names.iter().any(|name| name["name"] == own))
    };
    let mut found = Vec::new();
    for slice in slices {
        let ports = slice["ports"].as_array().map(Vec::as_slice).unwrap_or_default();
        let Some(port) = ports.iter().find(|port| text(&port["name"]) == port_name).and_then(|p| number(&p["port"]))
        else {
            continue;
        };
        for endpoint in slice["endpoints"].as_array().into_iter().flatten() {
            let (conditions, hints) = (&endpoint["conditions"], &endpoint["hints"]);
            let addresses = endpoint["addresses"].as_array().into_iter().flatten();
            found.extend(addresses.filter_map(|address| address.as_str()?.parse().ok()).map(|address| Endpoint {
                address: SocketAddrV4::new(address, port),
                ready: conditions["ready"].as_bool().unwrap_or(true),
                serving: conditions["serving"].as_bool().unwrap_or(true),
                terminating: conditions["terminating"].as_bool().unwrap_or(false),
                local: endpoint["nodeName"] == node.name.as_str(),
                for_node: hint(&hints["forNodes"], &node.name),
                for_zone: hint(&hints["forZones"], &node.zone),
            }));
        }
    }
    found
}

/// Applies topology hints if all ready endpoints have them and some match this node. Otherwise uses all endpoints.
fn cluster_endpoints(all: &[Endpoint]) -> Vec<SocketAddrV4> {
    let hinted = |hint: fn(&Endpoint) -> Option<bool>| {
        let mut ready = all.iter().filter(|endpoint| endpoint.ready);
        let near = ready.clone().filter(|endpoint| hint(endpoint) == Some(true));
        ready.all(|endpoint| hint(endpoint).is_some()).then(|| usable(near)).filter(|near| !near.is_empty())
    };
    let near = hinted(|endpoint| endpoint.for_node).or_else(|| hinted(|endpoint| endpoint.for_zone));
    near.unwrap_or_else(|| usable(all.iter()))
}

/// Selects the ready endpoints, falling back to serving terminating ones (KEP-1669).
fn usable<'a>(endpoints: impl Iterator<Item = &'a Endpoint> + Clone) -> Vec<SocketAddrV4> {
    let addresses = |take: fn(&Endpoint) -> bool| -> BTreeSet<SocketAddrV4> {
        endpoints.clone().filter(|endpoint| take(endpoint)).map(|endpoint| endpoint.address).collect()
    };
    let ready = addresses(|endpoint| endpoint.ready);
    let usable = if ready.is_empty() { addresses(|endpoint| endpoint.serving && endpoint.terminating) } else { ready };
    usable.into_iter().collect()
}

/// Collects the IPv4 ranges of ServiceCIDR objects.
pub fn service_cidrs(objects: &[Arc<Value>]) -> Vec<Ipv4Net> {
    let ranges = objects.iter().flat_map(|object| object["spec"]["cidrs"].as_array().into_iter().flatten());
    // nftables rejects overlapping intervals.
    Ipv4Net::aggregate(&ranges.filter_map(|range| range.as_str()?.parse().ok()).collect())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn number(value: &Value) -> Option<u16> {
    value.as_u64().and_then(|n| u16::try_from(n).ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn here() -> Node {
        Node { name: "here".to_owned(), zone: "a".to_owned(), ..Node::default() }
    }

    fn service(spec: &Value) -> Arc<Value> {
        let mut service = json!({
            "metadata": {"namespace": "n", "name": "web"},
            "spec": {"clusterIP": "10.96.0.9", "ports": [{"name": "http", "port": 80, "protocol": "UDP"}]},
        });
        for (field, value) in spec.as_object().into_iter().flatten() {
            service["spec"][field] = value.clone();
        }
        Arc::new(service)
    }

    fn slice(endpoints: &Value) -> Arc<Value> {
        Arc::new(json!({
            "metadata": {"namespace": "n", "name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"name": "http", "port": 8080}], "endpoints": endpoints,
        }))
    }

    /// Builds an endpoint from the last octet of its address.
    fn endpoint(last: u8, node: &str, state: &str, hints: &Value) -> Value {
        let conditions = match state {
            "ready" => json!({"ready": true, "serving": true, "terminating": false}),
            "terminating" => json!({"ready": false, "serving": true, "terminating": true}),
            "dead" => json!({"ready": false, "serving": false, "terminating": true}),
            "unready" => json!({"ready": false, "serving": false, "terminating": false}),
            _ => json!({}),
        };
        json!({"addresses": [format!("10.244.0.{last}")], "nodeName": node, "conditions": conditions, "hints": hints})
    }

    #[test]
    fn selects_cluster_and_local_endpoints() {
        let none = Value::Null;
        let near = json!({"forNodes": [{"name": "here"}], "forZones": [{"name": "a"}]});
        let zone = json!({"forNodes": [{"name": "there"}], "forZones": [{"name": "a"}]});
        let far = json!({"forNodes": [{"name": "there"}], "forZones": [{"name": "b"}]});
        type Row<'a> = (&'a str, &'a [(u8, &'a str, &'a str, &'a Value)], &'a [u8], &'a [u8], &'a [u8]);
        let rows: &[Row<'_>] = &[
            ("what says nothing is ready", &[(2, "here", "", &none), (3, "there", "", &none)], &[2, 3], &[2], &[2, 3]),
            (
                "terminating ones come last",
                &[(2, "here", "ready", &none), (3, "here", "terminating", &none), (4, "here", "unready", &none)],
                &[2],
                &[2],
                &[2, 3],
            ),
            ("nothing else serves", &[(3, "here", "terminating", &none), (4, "", "dead", &none)], &[3], &[3], &[3]),
            ("nothing serves", &[(3, "here", "dead", &none), (4, "here", "unready", &none)], &[], &[], &[]),
            (
                "the node counts on its own",
                &[(2, "there", "ready", &none), (3, "here", "terminating", &none)],
                &[2],
                &[3],
                &[2, 3],
            ),
            (
                "hints for the node go before those for its zone",
                &[(2, "", "ready", &near), (3, "", "ready", &zone), (4, "", "ready", &far)],
                &[2],
                &[],
                &[2, 3, 4],
            ),
            ("hints for the zone", &[(3, "", "ready", &zone), (4, "", "ready", &far)], &[3], &[], &[3, 4]),
            ("one without a hint", &[(3, "", "ready", &zone), (4, "", "ready", &none)], &[3, 4], &[], &[3, 4]),
            ("no hint for this zone", &[(4, "", "ready", &far), (5, "", "ready", &far)], &[4, 5], &[], &[4, 5]),
            ("only ready ones need hints", &[(3, "", "ready", &zone), (4, "", "dead", &none)], &[3], &[], &[3]),
        ];
        for (name, endpoints, cluster, local, serving) in rows {
            let endpoints = endpoints.iter().map(|(last, node, state, hints)| endpoint(*last, node, state, hints));
            let port = ports(&[service(&Value::Null)], &[slice(&endpoints.collect())], &here()).remove(0);
            let last = |endpoint: &SocketAddrV4| endpoint.ip().octets()[3];
            assert_eq!(port.cluster_endpoints.iter().map(last).collect::<Vec<_>>(), *cluster, "{name}: cluster");
            assert_eq!(port.local_endpoints.iter().map(last).collect::<Vec<_>>(), *local, "{name}: local");
            assert_eq!(port.serving_endpoints.iter().map(last).collect::<Vec<_>>(), *serving, "{name}: serving");
        }
    }

    #[test]
    fn parses_service_frontends() {
        let spec = json!({"externalIPs": ["192.0.2.9"], "externalTrafficPolicy": "Local", "sessionAffinity": "ClientIP",
                          "loadBalancerSourceRanges": [" 192.0.2.0/24", "192.0.2.128/25", "fd00::/8"]});
        let mut balanced = Value::clone(&service(&spec));
        balanced["status"]["loadBalancer"]["ingress"] = json!([{"ip": "192.0.2.2", "ipMode": "VIP"}, {"ip": "192.0.2.3", "ipMode": "Proxy"},
                   {"hostname": "x"}, {"ip": "fd00::1"}]);
        let port = ports(&[Arc::new(balanced)], &[], &here()).remove(0);
        assert_eq!(port.external_ips, [Ipv4Addr::new(192, 0, 2, 9)]);
        assert_eq!(port.load_balancer_ips, [Ipv4Addr::new(192, 0, 2, 2)]);
        assert_eq!(port.load_balancer_source_ranges, ["192.0.2.0/24".parse().unwrap()]);
        assert_eq!((port.internal_policy_local, port.external_policy_local), (false, true));
        assert_eq!(port.affinity_seconds, Some(10_800));
    }

    #[test]
    fn some_services_have_no_rules() {
        let mut foreign = Value::clone(&service(&Value::Null));
        foreign["metadata"]["labels"] = json!({"service.kubernetes.io/service-proxy-name": "other"});
        assert!(ports(&[service(&json!({"clusterIP": "None"})), Arc::new(foreign)], &[], &here()).is_empty());
    }
}
