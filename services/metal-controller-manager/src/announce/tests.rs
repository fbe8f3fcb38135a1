//! Tests of which load balancer addresses a machine can announce by ARP or NDP (the *servable* addresses), and of the
//! network interface that is chosen for each address (its *binding*).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use client::resource::{ENDPOINTSLICES, NODES, SERVICES};
use controller_testing::{schemas, simulate};
use load_balancer_class::{
    ASSIGNED_CONDITION, BGP_CONDITION, EXCLUDE_LABEL, EndpointSlice, Node, SERVICE_LABEL, Service,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::links::{Binder, Interface};
use super::servable::{AddressChange, Servable};
use super::watches;

fn typed<T: DeserializeOwned>(object: &Value) -> T {
    client::nulls::from_value(object).unwrap()
}

/// Builds a Service with an address from the allocator. `policy` is its `externalTrafficPolicy`. The conditions mark
/// 192.0.2.4 as announced by BGP, so that address is never servable.
fn service(name: &str, policy: &str, ip: &str) -> Value {
    let conditions = json!([{"type": ASSIGNED_CONDITION, "status": "True"},
        {"type": BGP_CONDITION, "status": "True", "message": "192.0.2.4"}]);
    json!({"metadata": {"name": name, "namespace": "n"},
        "spec": {"type": "LoadBalancer", "externalTrafficPolicy": policy},
        "status": {"conditions": conditions, "loadBalancer": {"ingress": [{"ip": ip}]}}})
}

fn slice(name: &str, service: &str, family: &str, endpoints: &Value) -> Value {
    let metadata = json!({"namespace": "n", "name": name, "labels": {SERVICE_LABEL: service}});
    json!({"metadata": metadata, "addressType": family, "endpoints": endpoints})
}

/// Records an EndpointSlice as seen from `node_name`. Returns true if the change affects an address.
fn set_slice(servable: &mut Servable, node_name: &str, slice: &Value) -> bool {
    let slice: EndpointSlice = typed(slice);
    servable.set_slice("n", &slice.metadata.name, slice.served_on(node_name))
}

/// Creates the state of the machine `name`, whose Node exists.
fn on_node(name: &str) -> Servable {
    let mut servable = Servable::new(name);
    servable.update_node(&typed(&json!({"metadata": {"name": name}})));
    servable
}

/// Applies the pending changes to `current`, and lists its addresses: `1 2` means 192.0.2.1 and 192.0.2.2.
fn servable_hosts(servable: &mut Servable, current: &mut BTreeSet<IpAddr>) -> String {
    for AddressChange { ip, is_servable } in servable.take_changes() {
        if is_servable {
            current.insert(ip);
        } else {
            current.remove(&ip);
        }
    }
    current.iter().map(|ip| ip.to_string().split_off("192.0.2.".len())).collect::<Vec<_>>().join(" ")
}

#[test]
fn local_traffic_policy_requires_a_ready_endpoint() {
    let ready_and_unready = json!([{"nodeName": "a", "conditions": {"ready": true}},
        {"nodeName": "b", "conditions": {"ready": false}}]);
    let slices = [
        slice("1", "near", "IPv4", &ready_and_unready),
        slice("2", "near", "IPv4", &json!([{"nodeName": "c"}])),
        slice("3", "other", "IPv4", &json!([{"nodeName": "d"}])),
        slice("4", "near", "IPv6", &json!([{"nodeName": "e"}])),
    ];
    // The allocator has not assigned this address, so no node serves it.
    let mut foreign = service("foreign", "Cluster", "192.0.2.3");
    foreign["status"]["conditions"][0]["status"] = "False".into();
    let services = [
        service("near", "Local", "192.0.2.1"),
        service("sharing", "Cluster", "192.0.2.1"),
        service("far", "Cluster", "192.0.2.2"),
        foreign,
        service("routed", "Cluster", "192.0.2.4"),
    ];
    // Only nodes with a ready IPv4 endpoint of `near` serve 192.0.2.1. Those are a and c, since an endpoint without
    // conditions counts as ready. The endpoint on b is not ready, the endpoint on d belongs to another Service, and
    // the endpoint on e is IPv6.
    for (node, expected) in [("a", "1 2"), ("b", "2"), ("c", "1 2"), ("d", "2"), ("e", "2")] {
        let mut servable = on_node(node);
        let mut current = BTreeSet::new();
        for service in &services {
            servable.update_service(&typed(service));
        }
        for slice in &slices {
            set_slice(&mut servable, node, slice);
        }
        assert_eq!(servable_hosts(&mut servable, &mut current), expected, "{node}");
        // Without endpoints, only the Service `far` can be served.
        servable.clear_slices();
        assert_eq!(servable_hosts(&mut servable, &mut current), "2", "{node}");
        // Without `near`, only `sharing` has 192.0.2.1, and it needs no local endpoint.
        servable.remove_service(&typed(&services[0]));
        assert_eq!(servable_hosts(&mut servable, &mut current), "1 2", "{node}");
        assert!(!servable.needs_slices());
    }
}

#[test]
fn node_readiness_and_exclusion() {
    let node = |ready: &str| {
        let mut node: Node = typed(&json!({"metadata": {"labels": {EXCLUDE_LABEL: ""}}, "spec": {"podCIDR": "x"},
            "status": {"images": [], "conditions": [{"type": "Ready", "status": ready}]}}));
        node.trim();
        node
    };
    assert!(node("True").is_ready() && !node("Unknown").is_ready() && !Node::default().is_ready());
    assert!(node("True").is_excluded() && !Node::default().is_excluded());
}

#[test]
fn the_fields_of_nodes_and_slices_exist() {
    schemas::assert_fields_exist::<Node>();
    schemas::assert_fields_exist::<EndpointSlice>();
}

/// Returns how many addresses each of several changes touches among `count` Services.
fn addresses_touched_among(count: u32) -> Vec<usize> {
    let mut servable = on_node("a");
    for number in 0..count {
        let ip = Ipv4Addr::from_bits(Ipv4Addr::new(10, 0, 0, 0).to_bits() + number).to_string();
        servable.update_service(&typed(&service(&format!("s{number}"), "Local", &ip)));
    }
    assert_eq!(servable.take_changes().len(), count as usize);
    let new: Service = typed(&service("new", "Cluster", "192.0.2.1"));
    let mut touched = Vec::new();
    // Add a Service.
    servable.update_service(&new);
    touched.push(servable.take_changes().len());
    // Repeat the same Service.
    servable.update_service(&new);
    touched.push(servable.take_changes().len());
    // Change the address of an existing Service.
    servable.update_service(&typed(&service("s7", "Local", "192.0.2.2")));
    touched.push(servable.take_changes().len());
    // Give an existing Service a local endpoint.
    assert!(set_slice(&mut servable, "a", &slice("1", "s8", "IPv4", &json!([{"nodeName": "a"}]))));
    touched.push(servable.take_changes().len());
    // Make an irrelevant edit of the Node.
    servable.update_node(&typed(&json!({"metadata": {"name": "a", "labels": {"edited": "true"}}})));
    touched.push(servable.take_changes().len());
    touched
}

#[test]
fn the_work_for_one_change_does_not_grow_with_the_cluster() {
    // The changes are: a new Service, the same Service again, a changed address (which touches the old and the new
    // address), a new local endpoint, and an irrelevant edit of the Node.
    assert_eq!(addresses_touched_among(50), [1, 0, 2, 1, 0]);
    assert_eq!(addresses_touched_among(5000), [1, 0, 2, 1, 0]);
}

#[test]
fn bindings_follow_the_addresses_and_the_interfaces() {
    let interface = |index, subnet: &str| Interface {
        index,
        mac: [0; 6],
        subnets: vec![subnet.parse().unwrap()],
        default_routes: Vec::new(),
        routers: Vec::new(),
    };
    let near = IpAddr::from([192, 0, 2, 9]);
    let far = IpAddr::from([198, 51, 100, 9]);
    let both = [AddressChange { ip: near, is_servable: true }, AddressChange { ip: far, is_servable: true }];
    let mut binder = Binder::default();
    let mut bindings = BTreeMap::new();
    // `apply` and `bind` return true if they have changed the bindings. `apply` only queues new addresses, and `bind`
    // chooses their interfaces. At first only `near` has an interface.
    assert!(!binder.apply(&both, &mut bindings) && binder.has_new_addresses());
    assert!(binder.bind(vec![interface(1, "192.0.2.5/24")], &mut bindings));
    assert_eq!((bindings[&near].index, binder.first_unbound()), (1, Some(far)));
    // Repeating both calls changes nothing.
    assert!(!binder.apply(&both, &mut bindings) && !binder.has_new_addresses());
    assert!(!binder.bind(vec![interface(1, "192.0.2.5/24")], &mut bindings));

    // Now only `far` has an interface.
    assert!(binder.bind(vec![interface(2, "198.51.100.5/24")], &mut bindings));
    assert_eq!((bindings.len(), bindings[&far].index, binder.first_unbound()), (1, 2, Some(near)));
    let neither = [AddressChange { ip: near, is_servable: false }, AddressChange { ip: far, is_servable: false }];
    assert!(binder.apply(&neither, &mut bindings));
    assert!(bindings.is_empty() && binder.is_all_bound());
}

#[test]
fn the_watches_start_and_stop_with_the_services_that_need_them() {
    // The scenario runs with three random seeds.
    simulate(0..3, async |cluster| {
        let client = cluster.client();
        let servable = watch::Sender::new(Servable::new("a"));
        let mut current = BTreeSet::new();
        let mut settled = async || {
            // Wait long enough for a lagging cache to catch up, which cannot be observed from the cluster's objects.
            cluster.settle(Duration::from_secs(60)).await;
            let mut hosts = String::new();
            servable.send_modify(|servable| hosts = servable_hosts(servable, &mut current));
            hosts
        };
        let scenario = async {
            let addresses = json!([{"type": "InternalIP", "address": "192.0.2.3"}]);
            cluster.create(NODES, json!({"metadata": {"name": "a"}}));
            cluster.create(NODES, json!({"metadata": {"name": "b"}, "status": {"addresses": addresses}}));
            // The second round checks that the watches start again. 192.0.2.3 is never servable, since Node b has it.
            for _ in 0..2 {
                cluster.create(SERVICES, service("local", "Local", "192.0.2.1"));
                cluster.create(SERVICES, service("plain", "Cluster", "192.0.2.2"));
                cluster.create(SERVICES, service("on-node", "Cluster", "192.0.2.3"));
                assert_eq!(settled().await, "2");
                cluster.create(ENDPOINTSLICES, slice("1", "local", "IPv4", &json!([{"nodeName": "a"}])));
                assert_eq!(settled().await, "1 2");
                cluster.patch(NODES, "", "a", &json!({"metadata": {"labels": {EXCLUDE_LABEL: ""}}}));
                assert_eq!(settled().await, "");
                cluster.patch(NODES, "", "a", &json!({"metadata": {"labels": null}}));
                assert_eq!(settled().await, "1 2");
                for name in ["local", "plain", "on-node"] {
                    cluster.delete(SERVICES, "n", name);
                }
                assert_eq!(settled().await, "");
                // The announcer does not see this deletion, and must not remember the slice in the next round.
                cluster.delete(ENDPOINTSLICES, "n", "1");
            }
        };
        tokio::select! {
            () = watches::run(&client, &client, "a", &servable) => panic!("the watches have ended"),
            () = scenario => {}
        }
    });
}
