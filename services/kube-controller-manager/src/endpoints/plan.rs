//! Builds the Endpoints object of a Service. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use apimachinery::{meta, tree};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::pods::Pod;
use crate::{clock, object, services};

const MANAGED_BY: &str = "endpoints.kubernetes.io/managed-by";
const CONTROLLER: &str = "endpoint-controller";
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";
const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Endpoints are truncated at this size to protect watchers. EndpointSlices still have all addresses.
const ADDRESSES_MAX: usize = 1000;
/// Seconds that a user has to create the Service after its Endpoints, if the controller starts in between.
const SERVICE_GRACE_PERIOD: i64 = 300;

/// Tells whether the managed-by label names this controller.
pub fn is_managed(endpoints: &Value) -> bool {
    meta::label(endpoints, MANAGED_BY) == Some(CONTROLLER)
}

/// Tells whether Endpoints are to be deleted at startup if they have no Service. Legacy leader election locks never
/// have one, and a user's new Endpoints may be about to get one.
pub fn may_be_left_over(endpoints: &Value, now: Timestamp) -> bool {
    let created = clock::parse(meta::creation_timestamp(endpoints));
    let is_new = created.is_some_and(|created| now < clock::plus(created, SERVICE_GRACE_PERIOD));
    meta::annotation(endpoints, LEADER).is_none() && (is_managed(endpoints) || !is_new)
}

/// Returns the desired Endpoints, or `None` if `found` is up to date.
pub fn endpoints(service: &Value, pods: &[Arc<Pod>], found: Option<&Value>, now: &str) -> Option<Value> {
    let members = members(service, pods);
    let mut groups = groups(service, &members);
    let truncated = truncate(&mut groups, ADDRESSES_MAX).then_some("truncated");
    let subsets = groups.into_iter().map(subset).collect::<Vec<_>>();
    let labels = labels(service);
    let is_new = found.is_none();
    let mut desired = found.cloned().unwrap_or_else(|| {
        json!({"apiVersion": "v1", "kind": "Endpoints",
               "metadata": {"name": meta::name(service), "namespace": meta::namespace(service)}})
    });
    let settled = tree::items(&desired, &["subsets"]) == subsets.as_slice()
        && meta::labels(&desired) == Some(&labels)
        && meta::annotation(&desired, OVER_CAPACITY) == truncated;
    if settled && !is_new {
        return None;
    }
    desired["subsets"] = subsets.into();
    desired["metadata"]["labels"] = labels.into();
    meta::set_annotation(&mut desired, TRIGGER_TIME, now);
    match truncated {
        Some(value) => meta::set_annotation(&mut desired, OVER_CAPACITY, value),
        None => object::remove_annotation(&mut desired, OVER_CAPACITY),
    }
    Some(desired)
}

fn labels(service: &Value) -> Map<String, Value> {
    let mut labels = meta::labels(service).cloned().unwrap_or_default();
    labels.insert(MANAGED_BY.to_owned(), CONTROLLER.into());
    if services::is_headless(service) {
        labels.insert(services::HEADLESS_LABEL.to_owned(), "".into());
    }
    labels
}

/// Addresses with the same ports.
#[derive(Default)]
struct Group<'a> {
    ports: Vec<Value>,
    ready: Vec<&'a Value>,
    unready: Vec<&'a Value>,
}

struct Member<'a> {
    pod: &'a Pod,
    is_ready: bool,
    address: Value,
}

/// Ascending indexes of members.
type Addresses = Vec<usize>;

/// Returns the pods to publish, in the order of their IPs, as text, and UIDs.
fn members<'a>(service: &Value, pods: &'a [Arc<Pod>]) -> Vec<Member<'a>> {
    let unready_too = services::publishes_unready(service);
    let mut members = BTreeMap::new();
    for pod in pods.iter().filter(|pod| unready_too || !pod.is_terminating) {
        let Some(ip) = primary_address(service, pod) else { continue };
        let is_ready = unready_too || pod.is_ready;
        members.insert((ip, &pod.uid), Member { pod, is_ready, address: address(service, pod, ip) });
    }
    members.into_values().collect()
}

/// Packs subsets as upstream's RepackSubsets does: ports with the same set of addresses share a subset, and addresses
/// are sorted. Unlike upstream, which sorts ports and subsets by hash, this sorts them by port name.
fn groups<'a>(service: &Value, members: &'a [Member<'_>]) -> Vec<Group<'a>> {
    let mut groups: Vec<(Addresses, Vec<Value>)> = Vec::new();
    for (port, addresses) in addresses_by_port(service, members) {
        match groups.iter_mut().find(|(same, _)| *same == addresses) {
            Some((_, ports)) => ports.extend(port),
            None => groups.push((addresses, port.into_iter().collect())),
        }
    }
    let group = |(addresses, ports): (Addresses, Vec<Value>)| {
        let mut group = Group { ports, ..Group::default() };
        for Member { is_ready, address, .. } in addresses.into_iter().map(|index| &members[index]) {
            if *is_ready { group.ready.push(address) } else { group.unready.push(address) }
        }
        group
    };
    groups.into_iter().map(group).collect()
}

/// Collects the addresses of each port, or under `None` those of a headless Service without ports.
fn addresses_by_port(service: &Value, members: &[Member<'_>]) -> Vec<(Option<Value>, Addresses)> {
    let is_portless = services::is_headless(service) && tree::items(service, &["spec", "ports"]).is_empty();
    let mut found: BTreeMap<String, (Option<Value>, Addresses)> = BTreeMap::new();
    for (index, Member { pod, .. }) in members.iter().enumerate() {
        let ports = services::resolve_ports(service, pod).into_iter().map(Some).chain(is_portless.then_some(None));
        for port in ports {
            let name = port.as_ref().map(Value::to_string).unwrap_or_default();
            let (_, addresses) = found.entry(name).or_insert_with(|| (port, Addresses::new()));
            addresses.push(index);
            if found.len() > services::RESOLVED_PORTS_MAX {
                found.pop_last();
            }
        }
    }
    found.into_values().collect()
}

/// Returns the pod's address of the Service's first family. Endpoints have no room for a second.
fn primary_address<'a>(service: &Value, pod: &'a Pod) -> Option<&'a str> {
    match service["spec"]["ipFamilies"][0].as_str() {
        Some(family) => services::address_of(pod, family),
        None => pod.ips.first().map(|ip| &**ip),
    }
}

/// Truncates the groups proportionally to `limit` addresses, preferring ready ones. Returns whether any were dropped.
fn truncate(groups: &mut [Group<'_>], limit: usize) -> bool {
    let ready: usize = groups.iter().map(|group| group.ready.len()).sum();
    let unready: usize = groups.iter().map(|group| group.unready.len()).sum();
    if ready + unready <= limit {
        return false;
    }
    let (room, all) = if ready > limit { (limit, ready) } else { (limit - ready, unready) };
    let mut left = room;
    for group in groups {
        let list = if ready > limit {
            group.unready.clear();
            &mut group.ready
        } else {
            &mut group.unready
        };
        list.truncate((list.len() * room).div_ceil(all).min(left));
        left -= list.len();
    }
    true
}

fn subset(group: Group<'_>) -> Value {
    let mut subset = json!({});
    let [ready, unready] = [group.ready, group.unready].map(|list| list.into_iter().cloned().collect::<Vec<_>>());
    for (name, list) in [("addresses", ready), ("notReadyAddresses", unready), ("ports", group.ports)] {
        if !list.is_empty() {
            subset[name] = list.into();
        }
    }
    // Unlike EndpointSlices, Endpoints omit an empty port name.
    for port in subset.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten() {
        port.as_object_mut().into_iter().for_each(|port| port.retain(|field, value| field != "name" || value != ""));
    }
    subset
}

fn address(service: &Value, pod: &Pod, ip: &str) -> Value {
    let mut address = json!({"ip": ip, "targetRef": services::target(pod)});
    let node = &*pod.node;
    if !node.is_empty() {
        address["nodeName"] = node.into();
    }
    if let Some(hostname) = services::hostname(service, pod) {
        address["hostname"] = hostname.into();
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(name: &str, ready: bool, port: i64) -> Arc<Pod> {
        let ready = if ready { "True" } else { "False" };
        Arc::new(Pod::from(&json!({
            "metadata": {"name": name, "namespace": "n", "uid": name},
            "spec": {"nodeName": "a", "containers": [{"ports": [{"name": "http", "containerPort": port}]}]},
            "status": {"podIP": name, "conditions": [{"type": "Ready", "status": ready}]},
        })))
    }

    #[test]
    fn a_users_new_endpoints_are_no_leftover() {
        let now = clock::parse("2026-01-01T12:00:00Z").unwrap();
        let (new, old) = ("2026-01-01T11:59:59Z", "2026-01-01T11:00:00Z");
        for (metadata, expected) in [
            (json!({"creationTimestamp": new}), false),
            (json!({"creationTimestamp": old}), true),
            (json!({"creationTimestamp": new, "labels": {MANAGED_BY: CONTROLLER}}), true),
            (json!({"creationTimestamp": old, "annotations": {LEADER: "{}"}}), false),
        ] {
            assert_eq!(may_be_left_over(&json!({"metadata": metadata}), now), expected, "{metadata}");
        }
    }

    #[test]
    fn addresses_are_of_the_first_family_of_the_service() {
        let both = json!({"status": {"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}],
            "conditions": [{"type": "Ready", "status": "True"}]}});
        let pods = [Arc::new(Pod::from(&both)), pod("10.0.0.2", true, 80)];
        for (families, expected) in [(["IPv4", "IPv6"], "10.0.0.1 10.0.0.2"), (["IPv6", "IPv4"], "fd00::1")] {
            let service =
                json!({"metadata": {"name": "web"}, "spec": {"ipFamilies": families, "ports": [{"port": 80}]}});
            let actual = endpoints(&service, &pods, None, "now").unwrap();
            let ips = tree::items(&actual["subsets"][0], &["addresses"]).iter().map(|a| tree::str_at(a, &["ip"]));
            assert_eq!(ips.collect::<Vec<_>>().join(" "), expected);
        }
    }

    #[test]
    fn groups_by_resolved_ports_and_readiness() {
        let mut service = json!({"metadata": {"name": "web", "namespace": "n", "labels": {"a": "b"}},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "http"}]}});
        let pods = [pod("1", true, 8080), pod("2", false, 8080), pod("3", true, 9090)];
        let actual = endpoints(&service, &pods, None, "now").unwrap();
        let subsets = actual["subsets"].as_array().unwrap();
        assert_eq!(subsets.len(), 2);
        assert_eq!(subsets[0]["addresses"].as_array().unwrap().len(), 1);
        assert_eq!(subsets[0]["notReadyAddresses"][0]["ip"], "2");
        assert_eq!(subsets[0]["ports"], json!([{"port": 8080, "protocol": "TCP"}]));
        assert!(is_managed(&actual));
        assert!(endpoints(&service, &pods, Some(&actual), "now").is_none(), "settled");

        service["spec"]["publishNotReadyAddresses"] = true.into();
        let all = endpoints(&service, &pods, Some(&actual), "now").unwrap();
        assert_eq!(all["subsets"][0]["addresses"].as_array().unwrap().len(), 2);
        assert_eq!(endpoints(&service, &[], None, "now").unwrap()["subsets"], json!([]), "no pods, still an object");
    }

    #[test]
    fn subsets_are_packed_as_upstream_packs_them() {
        let service = json!({"metadata": {"name": "web", "namespace": "n"}, "spec": {"selector": {"app": "web"}, "ports": [
            {"name": "a", "port": 80, "targetPort": "http"}, {"name": "b", "port": 81}, {"name": "c", "port": 82}]}});
        // The input is unsorted. IPs sort as text, so 10 comes before 9.
        let pods = [pod("10.0.0.9", true, 8080), pod("10.0.0.2", true, 9090), pod("10.0.0.10", true, 8080)];
        let actual = endpoints(&service, &pods, None, "now").unwrap();
        let subset = |subset: &Value| {
            let texts = |list: &str, field: &str| -> Vec<String> {
                tree::items(subset, &[list]).iter().map(|item| item[field].to_string().replace('"', "")).collect()
            };
            format!("{} at {}", texts("addresses", "ip").join(" "), texts("ports", "port").join(" "))
        };
        let subsets: Vec<String> = tree::items(&actual, &["subsets"]).iter().map(subset).collect();
        assert_eq!(subsets, ["10.0.0.10 10.0.0.9 at 8080", "10.0.0.2 at 9090", "10.0.0.10 10.0.0.2 10.0.0.9 at 81 82"]);
    }

    #[test]
    fn truncation_prefers_ready_addresses() {
        let group = |ready: usize, unready: usize| Group {
            ports: Vec::new(),
            ready: vec![&Value::Null; ready],
            unready: vec![&Value::Null; unready],
        };
        type Sizes = &'static [(usize, usize)];
        let cases: &[(Sizes, bool, Sizes)] = &[
            (&[(6, 2), (2, 0)], false, &[(6, 2), (2, 0)]),
            (&[(6, 3), (2, 3)], true, &[(6, 1), (2, 1)]),
            (&[(9, 3), (3, 3)], true, &[(8, 0), (2, 0)]),
            (&[(10, 1)], true, &[(10, 0)]),
        ];
        for (before, truncated, after) in cases {
            let mut groups: Vec<Group> = before.iter().map(|(ready, unready)| group(*ready, *unready)).collect();
            assert_eq!(truncate(&mut groups, 10), *truncated, "{before:?}");
            let sizes: Vec<_> = groups.iter().map(|g| (g.ready.len(), g.unready.len())).collect();
            assert_eq!(sizes, *after, "{before:?}");
        }
    }

    #[test]
    fn truncation_sets_over_capacity_annotation() {
        let service = json!({"metadata": {"name": "web", "namespace": "n"},
            "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
        let pods: Vec<_> = (0..=ADDRESSES_MAX).map(|n| pod(&n.to_string(), true, 80)).collect();
        let large = endpoints(&service, &pods, None, "now").unwrap();
        assert_eq!(large["subsets"][0]["addresses"].as_array().unwrap().len(), ADDRESSES_MAX);
        assert_eq!(meta::annotation(&large, OVER_CAPACITY), Some("truncated"));
        assert!(endpoints(&service, &pods, Some(&large), "now").is_none(), "settled");
        let small = endpoints(&service, &pods[1..], Some(&large), "now").unwrap();
        assert_eq!(meta::annotation(&small, OVER_CAPACITY), None);
    }

    #[test]
    fn resolved_ports_are_bounded() {
        let ports: Value = (0..1000).map(|n| json!({"name": format!("p{n}"), "targetPort": "http"})).collect();
        let service = json!({"spec": {"ports": ports}});
        let pods: Vec<_> = (1..30).map(|n| pod(&n.to_string(), true, n)).collect();
        assert_eq!(addresses_by_port(&service, &members(&service, &pods)).len(), services::RESOLVED_PORTS_MAX);
    }
}
