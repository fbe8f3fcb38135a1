//! Tests how the allocator assigns addresses from pools to LoadBalancer Services. The tests in [`cluster`] run the
//! whole controller on a simulated cluster.
//!
//! A pool is written `NAME=RANGE,RANGE`. With the suffix `;bgp=COMMUNITIES`, its addresses are announced through BGP.
//!
//! Services are named by a digit, and a lower digit means an older Service. A decision is written as a line of text:
//!
//! - `1 192.0.2.1`: Service 1 is assigned this address.
//! - `1 -`: its addresses are released.
//! - `1: REASON`: its request is rejected.
//! - `1? TEXT`: one of its annotations is ignored.
//!
//! A Service that stays as it is has no line. Some tests join several lines with ` | `.

mod cluster;

use std::sync::Arc;

use load_balancer_class::Announcement::{Bgp, Layer2};
use load_balancer_class::{ASSIGNED_CONDITION, BGP_CONDITION, Service};
use serde_json::{Value, json};

use super::Pool;
use super::allocator::{Allocator, Outcome};
use super::annotations::{ADDRESSES, POOL};
use super::range::{PoolError, bgp_message};

fn pools(text: &[&str]) -> Vec<Pool> {
    text.iter().map(|pool| pool.parse().unwrap()).collect()
}

/// Builds a LoadBalancer Service with the fields of `spec` added. `name` is a digit, and a lower digit means an older
/// Service. `has` lists the addresses that the allocator has assigned to the Service.
fn service(name: &str, spec: &Value, annotations: &Value, has: &[&str]) -> Arc<Value> {
    let created = format!("2026-01-01T00:00:0{name}Z");
    let mut service = json!({
        "metadata": {"namespace": "n", "name": name, "creationTimestamp": created, "annotations": annotations},
        "spec": {"type": "LoadBalancer", "ipFamilies": ["IPv4"]},
    });
    for (field, value) in spec.as_object().unwrap() {
        service["spec"][field] = value.clone();
    }
    let ingress: Vec<Value> = has.iter().map(|ip| json!({"ip": ip})).collect();
    if !ingress.is_empty() {
        let conditions = json!([{"type": ASSIGNED_CONDITION, "status": "True"}]);
        service["status"] = json!({"conditions": conditions, "loadBalancer": {"ingress": ingress}});
    }
    Arc::new(service)
}

fn dual_stack() -> Value {
    json!({"ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": "PreferDualStack"})
}

fn typed(service: &Value) -> Service {
    client::nulls::from_value(service).unwrap()
}

/// Shows the Services to a new allocator, and describes its decisions.
fn decide(services: &[Arc<Value>], pool_flags: &[&str]) -> Vec<String> {
    let pools = pools(pool_flags);
    decide_more(&mut Allocator::new(Some(&pools)), services)
}

/// Shows the Services to an existing allocator, and describes its new decisions.
fn decide_more(allocator: &mut Allocator<'_>, services: &[Arc<Value>]) -> Vec<String> {
    for service in services {
        allocator.update(Arc::new(typed(service)));
    }
    let mut lines = Vec::new();
    for key in allocator.plan() {
        let decision = allocator.decision(&key).unwrap();
        let name = decision.service.metadata.name.clone();
        if !decision.ignored.is_empty() {
            lines.push(format!("{name}? {}", decision.ignored.join("; ")));
        }
        match &decision.outcome {
            Outcome::Unchanged => {}
            Outcome::Assign(ips) => lines.push(ips.iter().fold(name, |text, ip| format!("{text} {ip}"))),
            Outcome::Release => lines.push(format!("{name} -")),
            Outcome::Reject(reason) => lines.push(format!("{name}: {reason}")),
        }
    }
    lines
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
fn each_address_is_announced_as_its_pool_says() {
    let from = ["a=192.0.2.1", "b=192.0.2.0/24;bgp=1:2,no-export", "c=2001:db8::1;bgp="];
    let ips = ["2001:db8::1", "192.0.2.1", "192.0.2.2", "192.0.2.3"];
    let rewritten = [format!("1 {}", ips.join(" "))];
    let mut all = [service("1", &dual_stack(), &json!({ADDRESSES: ips.join(",")}), &ips)];
    // The Service has the right addresses, but its status is rewritten until it also has the BGP condition.
    assert_eq!(decide(&all, &from), rewritten);
    let message = bgp_message(&typed(&all[0]).addresses(), &pools(&from));
    let conditions = Arc::make_mut(&mut all[0])["status"]["conditions"].as_array_mut().unwrap();
    conditions.push(json!({"type": BGP_CONDITION, "status": "True", "message": message}));
    assert!(decide(&all, &from).is_empty());
    let announced = typed(&all[0]);
    let ways: Vec<_> = announced.announcements().into_iter().map(|(_, way)| way).collect();
    // 192.0.2.1 is in pools a and b, and the first pool decides.
    assert_eq!(ways, [Bgp(""), Layer2, Bgp("1:2 no-export"), Bgp("1:2 no-export")]);
    // With a pool that does not use BGP, the status is rewritten to remove the condition.
    assert_eq!(decide(&all, &["a=192.0.2.0/24,2001:db8::1"]), rewritten);
}

#[test]
fn a_service_can_request_at_most_64_addresses() {
    let ips: Vec<String> = (1..=65).map(|host| format!("192.0.2.{host}")).collect();
    let greedy = service("1", &json!({}), &json!({ADDRESSES: ips.join(",")}), &[]);
    let rejection = format!("1: {ADDRESSES}: a Service can have up to 64 addresses");
    assert_eq!(decide(&[greedy], &["a=192.0.2.0/24"]), [rejection]);
}

#[test]
fn invalid_initial_state_is_repaired() {
    let plain = |name, has: &[&str]| service(name, &json!({}), &json!({}), has);
    let pool = ["a=192.0.2.0/30"];
    // If two Services have the same address, the younger Service moves.
    assert_eq!(decide(&[plain("1", &["192.0.2.0"]), plain("2", &["192.0.2.0"])], &pool), ["2 192.0.2.1"]);
    // An address from a pool that no longer exists is replaced.
    assert_eq!(decide(&[plain("1", &["198.51.100.1"])], &pool), ["1 192.0.2.0"]);
    // A Service that is no longer a load balancer loses its address.
    let former = service("1", &json!({"type": "ClusterIP"}), &json!({}), &["192.0.2.0"]);
    assert_eq!(decide(&[former], &pool), ["1 -"]);
    // Builds a Service whose address has come from another controller, so it lacks this allocator's condition.
    let inherited = |ip: &str, spec: Value| {
        let mut service = (*service("1", &spec, &json!({}), &[ip])).clone();
        service["status"]["conditions"] = json!([{"type": "Other", "status": "True"}]);
        Arc::new(service)
    };
    assert_eq!(decide(&[inherited("192.0.2.2", json!({}))], &pool), ["1 192.0.2.2"], "an existing address is recorded");
    // An address from another controller is not released, even if the Service is not a load balancer.
    assert!(decide(&[inherited("192.0.2.2", json!({"type": "ClusterIP"}))], &pool).is_empty());
    // A Service of another load balancer class is left alone.
    let foreign = service("1", &json!({"loadBalancerClass": "example.com/x"}), &json!({}), &["192.0.2.0"]);
    assert!(decide(&[foreign], &pool).is_empty());
}

#[test]
fn requested_ips_are_granted_or_rejected_by_field() {
    let from = ["a=192.0.2.1", "b=198.51.100.0/29,2001:db8::/126"];
    // Columns: fields of the spec, annotations, and the expected decision.
    let cases = [
        (json!({"loadBalancerIP": "198.51.100.3"}), json!({}), "1 198.51.100.3"),
        (json!({"loadBalancerClass": "corten.dev/l2"}), json!({}), "1 192.0.2.1"),
        (json!({}), json!({POOL: "b"}), "1 198.51.100.0"),
        (json!({}), json!({POOL: "c"}), "1: there is no address pool \"c\" (annotation corten.dev/load-balancer-pool)"),
        // Addresses are listed in the order of `ipFamilies`, which has IPv6 first here. 2001:db8:: itself is the
        // subnet-router anycast address and is skipped, so the first free IPv6 address is 2001:db8::1.
        (dual_stack(), json!({ADDRESSES: "198.51.100.4, 2001:db8::2"}), "1 2001:db8::2 198.51.100.4"),
        (dual_stack(), json!({ADDRESSES: "198.51.100.4"}), "1 2001:db8::1 198.51.100.4"),
        (
            json!({"loadBalancerIP": "2001:db8::1"}),
            json!({}),
            "1: spec.loadBalancerIP: the family of 2001:db8::1 is not in spec.ipFamilies",
        ),
        (
            json!({"loadBalancerIP": "10.0.0.1"}),
            json!({}),
            "1: spec.loadBalancerIP: 10.0.0.1 is in none of the address pools that this Service may use",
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
    assert!(decide(&[owner, rival], &from)[0].starts_with("2: 192.0.2.1 belongs to another Service"));
    let none = "1: no address pools are configured (cluster.loadBalancerPools of the machine configuration)";
    assert_eq!(decide(&[service("1", &json!({}), &json!({}), &[])], &[]), [none]);
}

#[test]
fn a_change_of_families_leaves_the_other_address_alone() {
    let from = ["a=192.0.2.0/29,2001:db8::/64"];
    // Columns: fields of the spec, the current addresses, and the expected decisions.
    let cases: [(Value, &[&str], &[&str]); 4] = [
        (dual_stack(), &["2001:db8::5"], &["1 2001:db8::5 192.0.2.0"]),
        (dual_stack(), &["2001:db8::5", "192.0.2.3"], &[]),
        // 2001:db9::5 (not db8) is outside the pool, so it is replaced.
        (dual_stack(), &["2001:db9::5", "192.0.2.3"], &["1 2001:db8::1 192.0.2.3"]),
        (json!({}), &["192.0.2.3", "2001:db8::5"], &["1 192.0.2.3"]),
    ];
    for (spec, has, expected) in cases {
        assert_eq!(decide(&[service("1", &spec, &json!({}), has)], &from), expected, "{has:?}");
    }
}

/// Builds a Service from words that are separated by spaces:
///
/// - `TCP/53` or `UDP/53`: its port.
/// - `Local`: `externalTrafficPolicy: Local`.
/// - `app=NAME`: its pod selector.
/// - `in=NAMESPACE`: its namespace, which is `n` by default.
/// - `has=ADDRESS`: an address that the allocator has assigned to it.
/// - `since=TIME`: the time of that assignment. A lower digit is earlier.
/// - `wants=ADDRESS`: its `spec.loadBalancerIP`.
/// - `key=KEY`: its sharing key, in MetalLB's annotation.
/// - Any other `NAME=VALUE`: an annotation.
fn described(name: &str, words: &str) -> Arc<Value> {
    let has: Vec<&str> = words.split(' ').filter_map(|word| word.strip_prefix("has=")).collect();
    let mut object = (*service(name, &json!({}), &json!({}), &has)).clone();
    for word in words.split_whitespace() {
        match word.split_once('=').or(word.split_once('/')).unwrap_or((word, "")) {
            ("has", _) => {}
            ("Local", _) => object["spec"]["externalTrafficPolicy"] = json!("Local"),
            ("app", app) => object["spec"]["selector"] = json!({"app": app}),
            ("in", namespace) => object["metadata"]["namespace"] = json!(namespace),
            ("since", time) => object["status"]["conditions"][0]["lastTransitionTime"] = json!(time),
            ("wants", ip) => object["spec"]["loadBalancerIP"] = json!(ip),
            ("key", key) => object["metadata"]["annotations"]["metallb.io/allow-shared-ip"] = json!(key),
            (protocol @ ("TCP" | "UDP"), port) => {
                object["spec"]["ports"] = json!([{"protocol": protocol, "port": port.parse::<u16>().unwrap()}]);
            }
            (annotation, value) => object["metadata"]["annotations"][annotation] = json!(value),
        }
    }
    Arc::new(object)
}

/// Builds the Services 1, 2 and so on by passing each string to [`described`], and returns the decisions for them.
fn outcome(services: &[&str]) -> String {
    let services: Vec<_> = (1..).zip(services).map(|(digit, words)| described(&format!("{digit}"), words)).collect();
    decide(&services, &["a=192.0.2.1-192.0.2.9", "b=198.51.100.1"]).join(" | ")
}

#[test]
fn an_address_is_shared_only_if_keys_ports_pods_and_namespaces_are_compatible() {
    const SHARED: &str = "2 192.0.2.5";
    let cilium = "lbipam.cilium.io/sharing-key=k";
    let cross_namespace = format!("{cilium} lbipam.cilium.io/sharing-cross-namespace=n,other");
    let kube_vip = "kube-vip.io/loadbalancerIPs=192.0.2.5";
    // Service 1 (`owner`) has 192.0.2.5, and Service 2 (`joiner`) requests it. `expected` is SHARED or a part of the
    // rejection. There must be no second line, which would mean that the owner is affected.
    for (owner, joiner, expected) in [
        // Equal sharing keys allow sharing, unless the ports conflict.
        ("key=k TCP/53", "key=k UDP/53", SHARED),
        ("key=k TCP/53", "metallb.universe.tf/allow-shared-ip=k TCP/80 in=other", SHARED),
        ("key=k TCP/53", "key=k TCP/53", "its TCP port 53"),
        // Different, missing and empty keys do not.
        ("key=k", "key=l", "belongs to another Service"),
        ("", "key=k", "belongs to another Service"),
        ("key=", "key=", "belongs to another Service"),
        // If the owner is `Local` and has a selector, the joiner must be `Local` with the same pods. With any other
        // owner, the joiner must not be `Local`.
        ("key=k Local app=a", "key=k Local app=a", SHARED),
        ("key=k Local app=a", "key=k Local app=b", "the same pods"),
        ("key=k Local app=a", "key=k Local app=a in=other", "the same pods"),
        ("key=k Local app=a", "key=k app=a", "the same pods"),
        ("key=k app=a", "key=k Local", "the same pods"),
        ("key=k Local", "key=k app=a", SHARED),
        // Cilium's key works across namespaces only if both Services allow that.
        (cilium, "io.cilium/lb-ipam-sharing-key=k", SHARED),
        (cilium, "key=k in=other", "another namespace"),
        (&cross_namespace, &format!("{cilium} in=other"), "another namespace"),
        (&cross_namespace, &format!("{cross_namespace} in=other"), SHARED),
        // kube-vip's annotation needs no key, but works only within one namespace.
        (kube_vip, kube_vip, SHARED),
        (kube_vip, &format!("{kube_vip} in=other"), "another namespace"),
    ] {
        let got = outcome(&[&format!("has=192.0.2.5 {owner}"), &format!("wants=192.0.2.5 {joiner}")]);
        assert!(got.contains(expected) && !got.contains('|'), "{owner} and {joiner}: {got}");
    }
}

#[test]
fn a_sharing_key_selects_the_address_and_the_earlier_holder_keeps_it() {
    for (services, expected) in [
        // Services with the same key share an address, unless their ports conflict.
        (["key=k TCP/53", "key=k UDP/53"], "1 192.0.2.1 | 2 192.0.2.1"),
        (["key=k TCP/53", "key=k TCP/53"], "1 192.0.2.1 | 2 192.0.2.2"),
        // A Service that requests a specific address is served first.
        (["key=k TCP/53", "key=k UDP/53 wants=192.0.2.5"], "2 192.0.2.5 | 1 192.0.2.5"),
        (["", "wants=192.0.2.1"], "2 192.0.2.1 | 1 192.0.2.2"),
        // Both Services already have the address. If they can no longer share it, Service 1 moves, because it got the
        // address later.
        (["key=k TCP/80 has=192.0.2.5 since=9", "key=k TCP/53 has=192.0.2.5 since=8"], ""),
        (["key=k TCP/53 has=192.0.2.5 since=9", "key=k TCP/53 has=192.0.2.5 since=8"], "1 192.0.2.1"),
        (["key=k has=192.0.2.5 since=9", "has=192.0.2.5 since=8"], "1 192.0.2.1"),
    ] {
        assert_eq!(outcome(&services), expected, "{services:?}");
    }
}

#[test]
fn annotations_of_other_load_balancers_are_followed_or_reported() {
    for (words, expected) in [
        ("metallb.io/loadBalancerIPs=192.0.2.5", "1 192.0.2.5"),
        ("metallb.universe.tf/loadBalancerIPs=192.0.2.5", "1 192.0.2.5"),
        ("kube-vip.io/loadbalancerIPs=192.0.2.5 kube-vip.io/vipHost=n1", "1 192.0.2.5"),
        ("lbipam.cilium.io/ips=192.0.2.5 io.cilium/lb-ipam-ips=192.0.2.5", "1 192.0.2.5"),
        ("metallb.universe.tf/address-pool=b example.com/other=x", "1 198.51.100.1"),
        ("metallb.io/address-pool=c", "1: there is no address pool \"c\" (annotation metallb.io/address-pool)"),
        (
            "metallb.io/address-pool=c has=192.0.2.5",
            "1? there is no address pool \"c\" (annotation metallb.io/address-pool)",
        ),
        ("metallb.io/new=x", "1? metallb.io/new: this load balancer has no such setting | 1 192.0.2.1"),
        (
            "metallb.io/address-pool=a corten.dev/load-balancer-pool=b",
            "1? metallb.io/address-pool: corten.dev/load-balancer-pool overrides it | 1 198.51.100.1",
        ),
    ] {
        assert_eq!(outcome(&[words]), expected, "{words}");
    }
}

#[test]
fn an_address_is_not_reused_before_its_release_is_seen() {
    let pools = pools(&["a=192.0.2.1-192.0.2.2"]);
    let mut allocator = Allocator::new(Some(&pools));
    let mut step = |name, words| decide_more(&mut allocator, &[described(name, words)]).join(" | ");
    // Each step shows a new version of one Service. Service 1 moves, and blocks both addresses until the last step.
    assert_eq!(step("1", "has=192.0.2.1 wants=192.0.2.2"), "1 192.0.2.2");
    assert_eq!(step("3", ""), "3: the address pools have no free IPv4 address", "one is in use and one is reserved");
    assert_eq!(step("2", ""), "2: the address pools have no free IPv4 address");
    assert_eq!(step("1", "has=192.0.2.2 wants=192.0.2.2"), "2 192.0.2.1", "only the oldest waiting Service is planned");
}

#[test]
fn a_service_with_another_controllers_address_does_not_prevent_sharing() {
    // Service 2 shows the same address as Service 1, but lacks this allocator's condition. Service 3 may still join.
    let mut foreign = Value::clone(&described("2", "has=192.0.2.1 wants=192.0.2.1"));
    foreign["status"]["conditions"] = json!([]);
    let services =
        [described("1", "has=192.0.2.1 since=1 key=k TCP/80"), foreign.into(), described("3", "key=k TCP/81")];
    assert!(decide(&services, &["a=192.0.2.1"]).contains(&"3 192.0.2.1".to_owned()));
}

#[test]
fn editing_the_owner_replans_the_services_that_share_or_want_its_address() {
    let pools = pools(&["a=192.0.2.1"]);
    let mut allocator = Allocator::new(Some(&pools));
    let mut step = |name, words| decide_more(&mut allocator, &[described(name, words)]).join(" | ");
    let exhausted = "2: the address pools have no free IPv4 address";
    // Service 2 can share the only address once its owner, Service 1, has the same key.
    assert_eq!(step("1", "has=192.0.2.1 since=1"), "");
    assert_eq!(step("2", "key=k TCP/80"), exhausted);
    assert_eq!(step("1", "has=192.0.2.1 since=1 key=k"), "2 192.0.2.1");
    assert_eq!(step("2", "key=k TCP/80 has=192.0.2.1 since=2"), "");
    // The owner takes port 80, so Service 2 loses the address.
    assert_eq!(step("1", "has=192.0.2.1 since=1 key=k TCP/80"), exhausted);
    assert_eq!(step("2", "key=k TCP/80"), exhausted);
    // When the owner gives up the port, Service 3 goes before Service 2, because it requests the address explicitly.
    assert!(step("3", "key=k TCP/80 wants=192.0.2.1").ends_with("its TCP port 80"));
    assert_eq!(step("1", "has=192.0.2.1 since=1 key=k"), format!("3 192.0.2.1 | {exhausted}"));
}

#[test]
fn without_pools_only_assigned_addresses_are_released() {
    let services = [described("1", "has=192.0.2.1"), described("2", "")];
    assert_eq!(decide_more(&mut Allocator::new(None), &services), ["1 -"]);
}

#[test]
fn invalid_pools_are_rejected() {
    let cases = [
        ("a", PoolError::Syntax),
        ("=192.0.2.1", PoolError::Syntax),
        ("a=192.0.2.9-192.0.2.1", PoolError::Range("192.0.2.9-192.0.2.1".to_owned())),
        ("a=192.0.2.1,b", PoolError::Range("b".to_owned())),
    ];
    for (text, error) in cases {
        assert_eq!(text.parse::<Pool>(), Err(error), "{text}");
    }
}
