//! Tests of address allocation.

use std::sync::Arc;

use serde_json::{Value, json};

use super::Pool;
use super::plan::{ADDRESSES, ASSIGNED_CONDITION, Action, POOL, plan};
use super::range::PoolError;

fn pools(text: &[&str]) -> Vec<Pool> {
    text.iter().map(|pool| pool.parse().unwrap()).collect()
}

/// Builds a LoadBalancer Service with overrides. `has` lists the addresses that we assigned to it.
fn service(name: &str, spec: &Value, annotations: &Value, has: &[&str]) -> Arc<Value> {
    let mut service = json!({
        "metadata": {"namespace": "n", "name": name, "creationTimestamp": name, "annotations": annotations},
        "spec": {"type": "LoadBalancer", "ipFamilies": ["IPv4"]},
    });
    for (field, value) in spec.as_object().unwrap() {
        service["spec"][field] = value.clone();
    }
    let ingress: Vec<Value> = has.iter().map(|ip| json!({"ip": ip})).collect();
    if !ingress.is_empty() {
        service["status"] = json!({"conditions": [{"type": ASSIGNED_CONDITION, "status": "True"}], "loadBalancer": {"ingress": ingress}});
    }
    Arc::new(service)
}

fn both() -> Value {
    json!({"ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": "PreferDualStack"})
}

fn decide(services: &[Arc<Value>], from: &[&str]) -> Vec<String> {
    let render = |(service, action): (Arc<Value>, Action)| {
        let name = service["metadata"]["name"].as_str().unwrap().to_owned();
        match action {
            Action::Assign(ips) => ips.iter().fold(name, |text, ip| format!("{text} {ip}")),
            Action::Release => format!("{name} -"),
            Action::Reject(reason) => format!("{name}: {reason}"),
        }
    };
    plan(services, &pools(from)).into_iter().map(render).collect()
}

#[test]
fn the_oldest_service_gets_the_first_free_address() {
    let plain = |name, has: &[&str]| service(name, &json!({}), &json!({}), has);
    let pool = ["a=192.0.2.1-192.0.2.2"];
    assert_eq!(decide(&[plain("2", &[]), plain("1", &[])], &pool), ["1 192.0.2.1", "2 192.0.2.2"]);
    assert!(decide(&[plain("1", &["192.0.2.2"])], &pool).is_empty(), "an assigned address is kept");
    assert_eq!(decide(&[plain("1", &[]), plain("2", &["192.0.2.1"])], &pool), ["1 192.0.2.2"]);
    let full = [plain("1", &["192.0.2.1"]), plain("2", &["192.0.2.2"]), plain("3", &[])];
    assert_eq!(decide(&full, &pool), ["3: the address pools have no free IPv4 address"]);
}

#[test]
fn invalid_initial_state_is_repaired() {
    let plain = |name, has: &[&str]| service(name, &json!({}), &json!({}), has);
    let pool = ["a=192.0.2.0/30"];
    assert_eq!(decide(&[plain("1", &["192.0.2.0"]), plain("2", &["192.0.2.0"])], &pool), ["2 192.0.2.1"], "twice");
    assert_eq!(decide(&[plain("1", &["198.51.100.1"])], &pool), ["1 192.0.2.0"], "from a pool that is gone");
    let former = service("1", &json!({"type": "ClusterIP"}), &json!({}), &["192.0.2.0"]);
    assert_eq!(decide(&[former], &pool), ["1 -"]);
    let unmarked = |ip: &str, spec: Value| {
        let mut service = (*service("1", &spec, &json!({}), &[ip])).clone();
        service["status"]["conditions"] = json!([{"type": "Other", "status": "True"}]);
        Arc::new(service)
    };
    assert_eq!(decide(&[unmarked("192.0.2.2", json!({}))], &pool), ["1 192.0.2.2"], "an existing address is recorded");
    assert!(decide(&[unmarked("192.0.2.2", json!({"type": "ClusterIP"}))], &pool).is_empty(), "another's");
    let foreign = service("1", &json!({"loadBalancerClass": "example.com/x"}), &json!({}), &["192.0.2.0"]);
    assert!(decide(&[foreign], &pool).is_empty());
}

#[test]
fn requested_ips_are_granted_or_rejected_by_field() {
    let from = ["a=192.0.2.1", "b=198.51.100.0/29,2001:db8::/126"];
    let cases = [
        (json!({"loadBalancerIP": "198.51.100.3"}), json!({}), "1 198.51.100.3"),
        (json!({"loadBalancerClass": "corten.dev/l2"}), json!({}), "1 192.0.2.1"),
        (json!({}), json!({POOL: "b"}), "1 198.51.100.0"),
        (json!({}), json!({POOL: "c"}), "1: there is no address pool \"c\" (annotation corten.dev/load-balancer-pool)"),
        (both(), json!({ADDRESSES: "198.51.100.4, 2001:db8::2"}), "1 2001:db8::2 198.51.100.4"),
        (both(), json!({ADDRESSES: "198.51.100.4"}), "1 2001:db8::1 198.51.100.4"),
        (
            json!({"loadBalancerIP": "2001:db8::1"}),
            json!({}),
            "1: spec.loadBalancerIP: the family of 2001:db8::1 is not in spec.ipFamilies",
        ),
        (
            json!({"loadBalancerIP": "10.0.0.1"}),
            json!({}),
            "1: spec.loadBalancerIP: 10.0.0.1 is in none of the address pools it may be taken from",
        ),
        (json!({"loadBalancerIP": "x"}), json!({}), "1: spec.loadBalancerIP: \"x\" is not an IP address"),
        (json!({"ipFamilies": ["IPv6"]}), json!({}), "1 2001:db8::1"),
        (
            json!({"ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "RequireDualStack"}),
            json!({}),
            "1 192.0.2.1 2001:db8::1",
        ),
        (
            json!({"ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "RequireDualStack"}),
            json!({POOL: "a"}),
            "1: the address pools have no free IPv6 address",
        ),
        (
            json!({"ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack"}),
            json!({POOL: "a"}),
            "1 192.0.2.1",
        ),
    ];
    for (spec, annotations, expected) in cases {
        assert_eq!(decide(&[service("1", &spec, &annotations, &[])], &from), [expected], "{spec} {annotations}");
    }
    let owner = service("1", &json!({}), &json!({}), &["192.0.2.1"]);
    let rival = service("2", &json!({"loadBalancerIP": "192.0.2.1"}), &json!({}), &[]);
    assert_eq!(decide(&[owner, rival], &from), ["2: 192.0.2.1 belongs to another Service"]);
    let none = "1: no address pools are configured (cluster.loadBalancerPools of the machine configuration)";
    assert_eq!(decide(&[service("1", &json!({}), &json!({}), &[])], &[]), [none]);
}

#[test]
fn a_change_of_families_leaves_the_other_address_alone() {
    let from = ["a=192.0.2.0/29,2001:db8::/64"];
    let cases: [(Value, &[&str], &[&str]); 4] = [
        (both(), &["2001:db8::5"], &["1 2001:db8::5 192.0.2.0"]),
        (both(), &["2001:db8::5", "192.0.2.3"], &[]),
        (both(), &["2001:db9::5", "192.0.2.3"], &["1 2001:db8::1 192.0.2.3"]),
        (json!({}), &["192.0.2.3", "2001:db8::5"], &["1 192.0.2.3"]),
    ];
    for (spec, has, expected) in cases {
        assert_eq!(decide(&[service("1", &spec, &json!({}), has)], &from), expected, "{has:?}");
    }
}

#[test]
fn invalid_pools_are_rejected() {
    let cases = [
        ("a", PoolError::Form),
        ("=192.0.2.1", PoolError::Form),
        ("a=192.0.2.9-192.0.2.1", PoolError::Range("192.0.2.9-192.0.2.1".to_owned())),
        ("a=192.0.2.1,b", PoolError::Range("b".to_owned())),
    ];
    for (text, error) in cases {
        assert_eq!(text.parse::<Pool>(), Err(error), "{text}");
    }
}
