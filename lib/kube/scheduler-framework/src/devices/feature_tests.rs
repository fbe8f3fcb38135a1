//! Tests DeviceTaintRules, shared devices, attribute constraints, binding conditions and extended resources.
//!
//! `claim(name, devices, status)` builds a ResourceClaim. `exactly(fields)` builds its request for one device of the
//! class `gpu`, with `fields` overriding the defaults. `pod_using(claims)` builds a pod that uses the claims.

use serde_json::{Value, json};

use super::tests::{claim, exactly, node_a, on_a, pod_using};
use super::*;
use crate::cache::Cache;
use crate::testing::{cluster, node, pod, schedule};

/// Builds a cache with the node `a`, the class `gpu`, and a pool for all nodes with these devices. The pool has a
/// counter set `card`, whose only counter `slots` has the value 1. The driver is `d`, and the pool is `p`.
fn with_devices(devices: &Value) -> Cache {
    let mut cache = cluster(&[node("a", "4", |_| {})]);
    let pool = json!({"name": "p", "resourceSliceCount": 2});
    let counters = json!([{"name": "card", "counters": {"slots": {"value": "1"}}}]);
    for (name, field, value) in [("devices", "devices", devices), ("counters", "sharedCounters", &counters)] {
        let slice = json!({"spec": {"driver": "d", "pool": pool, "allNodes": true, field: value}});
        cache.devices.set_slice(name, Some(serde_json::from_value(slice).unwrap()));
    }
    cache.devices.set_class("gpu", Some(DeviceClassObject::default()));
    cache
}

/// Returns the names of the devices that a pod with these claims gets on node `a`, separated by spaces. Returns
/// `None` if the claims cannot be allocated.
fn names(cache: &Cache, claims: &[&str]) -> Option<String> {
    on_a(cache, claims).map(|devices| devices.concat().join(" "))
}

#[test]
fn rules_taint_the_devices_that_they_select() {
    let mut cache = with_devices(&json!([{"name": "x"}, {"name": "y"}]));
    cache.devices.set_claim(claim("plain", exactly(json!({})), json!({})));
    // The claim "tolerant" tolerates every taint, so it always gets the first device.
    cache.devices.set_claim(claim("tolerant", exactly(json!({"tolerations": [{"operator": "Exists"}]})), json!({})));
    // Each row has the rule's device selector and effect, and the device that a claim without tolerations gets. A null
    // selector selects no device, and an empty selector selects all.
    for (device_selector, effect, expected) in [
        (Value::Null, "NoSchedule", Some("x")),
        (json!({}), "None", Some("x")),
        (json!({"device": "x"}), "NoSchedule", Some("y")),
        (json!({}), "NoExecute", None),
    ] {
        cache
            .devices
            .set_rule("r", Some(TaintRuleSpec { device_selector, taint: json!({"key": "k", "effect": effect}) }));
        assert_eq!(names(&cache, &["plain"]).as_deref(), expected, "{effect}");
        assert_eq!(names(&cache, &["tolerant"]).as_deref(), Some("x"));
    }
    cache.devices.set_rule("r", None);
    assert_eq!(names(&cache, &["plain"]).as_deref(), Some("x"));
}

#[test]
fn a_shared_device_consumes_capacity_per_claim_but_counters_only_once() {
    // Each claim needs 2 units of the capacity `m`. "small" is too small, "shared" has room for two claims, and
    // "rival" is unavailable while "shared" holds the only slot.
    let slot = json!([{"counterSet": "card", "counters": {"slots": {"value": "1"}}}]);
    let mut cache = with_devices(&json!([
        {"name": "small", "capacity": {"m": {"value": "1"}}},
        {"name": "shared", "capacity": {"m": {"value": "5"}}, "allowMultipleAllocations": true,
         "consumesCounters": slot},
        {"name": "rival", "capacity": {"m": {"value": "5"}}, "consumesCounters": slot},
    ]));
    for name in ["c0", "c1", "c2"] {
        cache.devices.set_claim(claim(name, exactly(json!({"capacity": {"requests": {"m": "2"}}})), json!({})));
    }
    assert_eq!(names(&cache, &["c0", "c1"]).as_deref(), Some("shared shared"));
    assert_eq!(names(&cache, &["c0", "c1", "c2"]), None);
    let reservations = cache.devices.reservations(&pod_using(&["c0", "c1"]), &node_a(&cache)).unwrap();
    let [first, second] = [0, 1].map(|i| &reservations[i].allocation.as_ref().unwrap().status["devices"]["results"][0]);
    assert!(first["consumedCapacity"] == json!({"m": "2"}) && first["shareID"] != second["shareID"], "{first}");
    // While both reservations are in effect, the third claim does not fit. It fits once the first is released.
    cache.devices.assume(&reservations);
    assert_eq!(names(&cache, &["c2"]), None);
    cache.devices.forget(&reservations[..1]);
    assert_eq!(names(&cache, &["c2"]).as_deref(), Some("shared"));
    cache.devices.forget(&reservations);
    assert!(cache.devices.shares.is_empty());
}

#[test]
fn distinct_attributes_keep_requests_apart() {
    let device = |name: &str, card: i64| json!({"name": name, "attributes": {"card": {"int": card}}});
    let mut cache = with_devices(&json!([{"name": "bare"}, device("x", 0), device("y", 0), device("z", 1)]));
    // The devices must be on different cards. There are only two cards, and "bare" lacks the attribute.
    for (count, expected) in [(2, Some("x z")), (3, None)] {
        let mut devices = exactly(json!({"count": count}));
        devices["constraints"] = json!([{"distinctAttribute": "d/card"}]);
        cache.devices.set_claim(claim("c", devices, json!({})));
        assert_eq!(names(&cache, &["c"]).as_deref(), expected);
    }
}

#[test]
fn devices_with_binding_conditions_come_last_and_are_awaited() {
    let late =
        json!({"name": "late", "bindsToNode": true, "bindingConditions": ["Up"], "bindingFailureConditions": ["Bad"]});
    let mut cache = with_devices(&json!([late, {"name": "ready"}]));
    let requests = exactly(json!({"count": 2}));
    cache.devices.set_claim(claim("c", requests.clone(), json!({})));
    assert_eq!(names(&cache, &["c"]).as_deref(), Some("ready late"));
    let reservations = cache.devices.reservations(&pod_using(&["c"]), &node_a(&cache)).unwrap();
    let (key, allocation) = (&reservations[0].key, reservations[0].allocation.as_ref().unwrap());
    // `bindsToNode` restricts the allocation to node `a`.
    assert!(!allocation.is_available_on(&node("b", "4", |_| {})));
    // The claim counts as deallocated until its allocation is assumed. From then on, the pod waits for "Up".
    assert_eq!(cache.devices.is_ready_for_binding(key), Err(DeviceBindingError::Deallocated("c".into())));
    cache.devices.assume(&reservations);
    assert_eq!(cache.devices.is_ready_for_binding(key), Ok(false));
    // Each row has a condition that the driver reports, and whether the pod can be bound (`None` for a failure).
    for (kind, status, expected) in [("Up", "False", Some(false)), ("Up", "True", Some(true)), ("Bad", "True", None)] {
        let device_status =
            json!({"driver": "d", "pool": "p", "device": "late", "conditions": [{"type": kind, "status": status}]});
        cache.devices.set_claim(claim(
            "c",
            requests.clone(),
            json!({"allocation": allocation.status, "devices": [device_status]}),
        ));
        assert_eq!(cache.devices.is_ready_for_binding(key).ok(), expected, "{kind} {status}");
    }
}

#[test]
fn a_class_serves_an_extended_resource_where_no_plugin_does() {
    let asking = |resource: &str, count: u32| {
        pod("p", |pod| pod["spec"]["containers"] = json!([{"name": "c", "resources": {"requests": {resource: count}}}]))
    };
    // Returns the name of the chosen node, or the scheduler's error message.
    let outcome = |cache: &mut Cache, pod: &Pod| schedule(cache, pod, &[]).unwrap_or_else(|error| error.message());
    let mut cache = with_devices(&json!([{"name": "x"}]));
    let pod_with_one = asking("e.com/x", 1);
    assert_eq!(outcome(&mut cache, &pod_with_one), "0/1 nodes are available: 1 Insufficient e.com/x.");
    // No class offers e.com/x yet, but every class can be requested by its implicit resource name.
    assert_eq!(outcome(&mut cache, &asking("deviceclass.resource.kubernetes.io/gpu", 1)), "a");
    // The newest class wins, and among equally new classes the first by name.
    for (name, created) in [("a-older", "2025"), ("first", "2026"), ("second", "2026")] {
        let class = json!({"metadata": {"creationTimestamp": created}, "spec": {"extendedResourceName": "e.com/x"}});
        cache.devices.set_class(name, Some(serde_json::from_value(class).unwrap()));
    }
    assert_eq!(cache.devices.class_of("e.com/x"), Some("first"));
    assert_eq!(outcome(&mut cache, &pod_with_one), "a");
    // The pool has only one device.
    assert_eq!(outcome(&mut cache, &asking("e.com/x", 2)), "0/1 nodes are available: 1 cannot allocate all claims.");
    let reservations = cache.devices.reservations(&pod_with_one, &node_a(&cache)).unwrap();
    assert!(reservations[0].extended.is_some() && reservations[0].allocation.is_some());

    // Once a device plugin offers the resource on the node, no claim is needed.
    cache.set_node(node("a", "4", |node| node["status"]["allocatable"]["e.com/x"] = "2".into()));
    assert_eq!(cache.devices.reservations(&pod_with_one, &node_a(&cache)), Some(Vec::new()));
    assert_eq!(outcome(&mut cache, &asking("e.com/x", 3)), "0/1 nodes are available: 1 Insufficient e.com/x.");
    // A claim that is left over from an earlier attempt blocks the pod.
    cache.devices.set_claim(claim(&reservations[0].key.1, json!({}), json!({})));
    assert_eq!(outcome(&mut cache, &pod_with_one), "0/1 nodes are available: cannot schedule extended resource claim.");
}
